"""Coverage marks: counters for rare situations, which show whether the seeds reach them at all.

Nothing is checked here. The checkers report any violation that occurs in these situations.
"""

from collections import Counter
from typing import TYPE_CHECKING, Final

from raftcoord.peers import messages as m

if TYPE_CHECKING:
    from raftcoord.testing.raft_checks.probe import EngineView

APPLIED_DURING_SNAPSHOT: Final = "entries applied while a snapshot was written"
ROLLOVER_DURING_SNAPSHOT: Final = "journal files begun while a snapshot was written"
STALE_RESPONSE: Final = "answers to an earlier leadership of the same leader"
TIME_ONLY_ENTRY: Final = "entries of time alone, after a second of silence"
COVERAGE_MARKS: Final = (APPLIED_DURING_SNAPSHOT, ROLLOVER_DURING_SNAPSHOT, STALE_RESPONSE, TIME_ONLY_ENTRY)
SILENCE_S: Final = 1.0


class CoverageMarks:
    """Counts how often a run hits each mark in `COVERAGE_MARKS`."""

    def __init__(self) -> None:
        self.counts: Counter[str] = Counter()
        self._files: dict[str, int] = {}  # by replica: the number of its active journal segment
        self._last_entry_at = 0.0

    def __repr__(self) -> str:
        return f"<CoverageMarks {dict(self.counts)}>"

    def on_applied(self, view: EngineView, commands: int, now: float) -> None:
        """Count the marks for an applied entry that contains `commands` commands."""
        newest, before = view.active_segment, self._files.get(view.name, 0)
        self._files[view.name] = newest
        if view.is_writing_snapshot:
            self.counts[APPLIED_DURING_SNAPSHOT] += 1
            self.counts[ROLLOVER_DURING_SNAPSHOT] += 0 < before < newest
        self.counts[TIME_ONLY_ENTRY] += not commands and now - self._last_entry_at > SILENCE_S
        self._last_entry_at = now

    def on_received(self, view: EngineView, envelope: m.Envelope) -> None:
        """Count a leader's receipt of a response to a message from an earlier term."""
        echo = envelope["echo"]
        self.counts[STALE_RESPONSE] += view.is_leader and echo is not None and echo[0] < view.term
