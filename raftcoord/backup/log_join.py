"""Joins the intact parts of several damaged logs into the most up-to-date log that they prove. No I/O.

Invariants:
  1. A term and an index identify an entry and all entries before it (log matching; Raft, 5.3). So an entry
     follows another only if one run has both, or if they have the same term and consecutive indexes, which
     means that one leader appended both. Consecutive indexes alone prove nothing: the earlier entry may be a
     deposed leader's.
  2. A no-op at the start of a run only marks a position. It may be the stub for a snapshot's last entry, in
     place of a command.
  3. Nothing is joined if two runs disagree about an entry, as after an undetected rollback.
"""

from collections.abc import Collection, Iterable, Sequence
from typing import TypeAlias

from raftcoord.storage.journal.memory_log import NO_OP, Entry

Position: TypeAlias = tuple[int, int]  # term, index; the larger position is the more up-to-date


def join_runs(
    runs: Iterable[Sequence[Entry]], snapshots: Collection[Position]
) -> tuple[Position, list[Entry]] | None:
    """Return a snapshot's position and the entries after it, or None if the runs disagree.

    Args:
        runs: sequences of entries that were consecutive in a log.
        snapshots: the positions of the intact snapshots. The empty state, (0, 0), is always available.
    """
    commands: dict[Position, bytes] = {}
    term_before: dict[Position, int] = {}  # for the first entry of each term
    for run in runs:
        previous_term = 0 if run and run[0][1] == 1 else None
        for command, index, term in run:
            may_be_stub = previous_term is None and command == NO_OP
            if not may_be_stub and commands.setdefault((term, index), command) != command:
                return None
            if previous_term is not None and previous_term != term:
                term_before[term, index] = previous_term
            previous_term = term

    def before(position: Position) -> Position:
        return term_before.get(position, position[0]), position[1] - 1

    bases = {(0, 0), *snapshots}
    reachable = set(bases)
    for position in sorted(commands):
        if before(position) in reachable:
            reachable.add(position)
    entries: list[Entry] = []
    position = max(reachable)
    while position not in bases:
        entries.append((commands[position], position[1], position[0]))
        position = before(position)
    return position, entries[::-1]
