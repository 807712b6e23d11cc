"""Applies every committed entry to the state machine, once and in order, in slices.

Invariants:
  1. The applied index moves only after the state machine has applied the entry. An exception stops the
     replica, so that no entry is ever applied twice or skipped.
  2. One call blocks the event loop for about `SLICE_S` at most, even if a whole log is replayed after a
     restart.
  3. A token is returned only with an entry of the term in which it was proposed.
  4. An entry of an unknown kind stops the replica: it belongs to a newer release, for which it has a meaning.
"""

from __future__ import annotations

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
_NOT_PROPOSED: Final = (0, None)  # no entry has term 0


class Applier:
    """Applies the log of one replica.

    Attributes:
        proposed: (term, token) of the entries that this replica proposed in its present leadership, by index.
    """

    def __init__(
        self, journal: Journal, state_machine: StateMachine, clock: Clock, compaction: Compaction
    ) -> None:
        self._journal, self._state_machine, self._clock = journal, state_machine, clock
        self._compaction = compaction
        self.proposed: dict[int, tuple[int, object]] = {}

    def __repr__(self) -> str:
        return (
            f"<Applier applied={self._journal.applied_index} commit={self._journal.commit_index} "
            f"proposed={len(self.proposed)}>"
        )

    @property
    def is_at_rest(self) -> bool:
        """Whether all that is committed is applied, and no proposal is remembered."""
        return not self.proposed and self._journal.applied_index == self._journal.commit_index

    def apply_slice(self) -> list[tuple[Any, object]]:
        """Apply entries up to the commit index, or until the slice ends; return results with their tokens."""
        journal = self._journal
        results: list[tuple[Any, object]] = []
        applied, commit = journal.applied_index, journal.commit_index
        if applied >= commit:
            return results
        entries, end_at = journal.entries, self._clock.now() + SLICE_S
        first = entries[0][1]
        for index in range(applied + 1, commit + 1):
            command, _, term = entries[index - first]
            if command[0] == COMMAND[0]:
                result = self._apply(index, memoryview(command)[1:])
                own_term, token = self.proposed.pop(index, _NOT_PROPOSED)
                results.append((result, token if own_term == term else None))
            elif command[0] not in (NO_OP[0], MEMBERS):
                raise FatalError(
                    f"entry {index} of the log is of kind {command[0]}, which this release does not know: "
                    "install the release that the other replicas run, and start this one again"
                )
            journal.applied_index = index
            self._compaction.bytes_since_snapshot += len(command)
            if index < commit and self._clock.now() > end_at:
                break
        return results

    def _apply(self, index: int, payload: memoryview) -> Any:
        try:
            return self._state_machine.apply_entry(payload)
        except Exception as error:
            if not is_out_of_memory(error):
                logger.critical("apply_failed index=%d payload_bytes=%d", index, len(payload), exc_info=True)
            raise
