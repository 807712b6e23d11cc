"""The apply loop: feeds committed entries to the state machine, once and in order, in time slices.

Invariants:
  1. The applied index advances only after the state machine has applied the entry. An exception stops the
     replica, so no entry is applied twice or skipped.
  2. One call blocks the event loop for at most about `SLICE_S`, even when a restart replays the whole log.
  3. A proposal's token is returned only with an entry of the term in which it was proposed.
  4. An entry of an unknown kind stops the replica. A newer release wrote it, and skipping it would diverge.
"""

import logging
from typing import Any, Final

from raftcoord.raft.compaction import Compaction
from raftcoord.raft.interface import StateMachine
from raftcoord.runtime import Clock
from raftcoord.runtime.redaction import is_out_of_memory
from raftcoord.storage.errors import FatalError
from raftcoord.storage.journal.journal import Journal
from raftcoord.storage.journal.memory_log import COMMAND, MEMBERS, NO_OP

logger = logging.getLogger(__name__)

SLICE_S: Final = 0.01
_COMMAND_KIND: Final = COMMAND[0]
_NOT_PROPOSED: Final = (0, None)  # no entry has term 0


class Applier:
    """Applies committed entries and matches their results to this replica's proposals.

    Attributes:
        proposed: the (term, token) of each pending proposal of the current leadership, by log index.
    """

    def __init__(
        self, journal: Journal, state_machine: StateMachine, clock: Clock, compaction: Compaction
    ) -> None:
        self._journal = journal
        self._state_machine = state_machine
        self._clock = clock
        self._compaction = compaction
        self._last_index_at_startup = journal.last_index
        self.proposed: dict[int, tuple[int, object]] = {}

    def __repr__(self) -> str:
        return (
            f"<Applier applied={self._journal.applied_index} commit={self._journal.commit_index} "
            f"proposed={len(self.proposed)}>"
        )

    @property
    def is_at_rest(self) -> bool:
        """Whether every committed entry is applied and no proposal is pending."""
        return not self.proposed and self._journal.applied_index == self._journal.commit_index

    @property
    def is_replaying(self) -> bool:
        """Whether entries that were in the log at startup, and still are, have yet to be applied."""
        return self._journal.applied_index < min(self._journal.last_index, self._last_index_at_startup)

    def apply_slice(self) -> list[tuple[Any, object]]:
        """Apply entries until the commit index or the end of the time slice is reached.

        Returns:
            A (result, token) pair per command. The token is None unless this replica proposed the entry.
        """
        journal = self._journal
        results: list[tuple[Any, object]] = []
        index, commit = journal.applied_index, journal.commit_index
        entries, end_at = journal.entries, self._clock.now() + SLICE_S
        while index < commit:
            index += 1
            command, _, term = entries[index - entries[0][1]]
            if command[0] == _COMMAND_KIND:
                try:
                    result = self._state_machine.apply_entry(memoryview(command)[1:])
                except Exception as error:
                    _log_failure(error, index, len(command) - 1)
                    raise
                own_term, token = self.proposed.pop(index, _NOT_PROPOSED)
                # An index alone does not identify an entry (invariant 3). If a later leader overwrote our
                # proposal, its client must not get the result of the other command.
                results.append((result, token if own_term == term else None))
            elif command[0] not in (NO_OP[0], MEMBERS):
                raise FatalError(
                    f"log entry {index} is of kind {command[0]}, which this release does not "
                    "support: install the release that the other replicas run, then restart this "
                    "replica"
                )
            journal.applied_index = index
            self._compaction.bytes_since_snapshot += len(command)
            if index == commit or self._clock.now() > end_at:
                break
        return results


def _log_failure(error: Exception, index: int, payload_bytes: int) -> None:
    if not is_out_of_memory(error):
        logger.critical("apply_failed index=%d payload_bytes=%d", index, payload_bytes, exc_info=error)
