"""Random reads of the states in a release's logs, with the layouts of their responses.

An operation's declared result type can omit fields that the replica appends, so this records real responses.
Values are left out: a read is not replicated, so a later release may correct its result.
"""

from collections.abc import Iterator
from typing import Any, Final

from msgspec import inspect
from msgspec.msgpack import decode, encode

from raftcoord import __version__
from raftcoord.machine import Machine
from raftcoord.objects.kinds import KINDS
from tests.compatibility.frozen_schema import operations
from tests.compatibility.release_records import read_logs
from tests.compatibility.stored_logs import THEMES, LogWriter

READ_INTERVAL: Final = 10  # entries

Reads = dict[str, list[tuple[bytes, Any]]]  # by position in the logs: each read, and its response's layout


def layout(value: Any) -> Any:
    """Replace everything but arrays with the name of its type. A map may gain keys."""
    return [*map(layout, value)] if isinstance(value, list) else type(value).__name__


def states(release: str) -> Iterator[tuple[str, Machine]]:
    for number, log in enumerate(read_logs(release)[: len(THEMES)]):
        machine = Machine(KINDS)
        for index, (entry, _) in enumerate(log, 1):
            machine.apply_entry(entry)
            if index % READ_INTERVAL == 0:
                yield f"log {number}, entry {index}", machine


def response_layout(machine: Machine, read: Any) -> Any:
    return layout(decode(encode(machine.query(read))))


def reads(release: str = __version__) -> Reads:
    """Return one read for each layout that an operation responds with."""
    served = Machine(KINDS)._queries
    types = inspect.multi_type_info([each for each in operations().values() if each in served])
    writer, seen, found = LogWriter(0, 0), set(), Reads()
    for position, machine in states(release):
        for kind in types:
            response = response_layout(machine, read := writer.draw(kind, []))
            if (key := (kind.tag, str(response))) not in seen:
                seen.add(key)
                found.setdefault(position, []).append((encode(read), response))
    return found


def changed_layouts(release: str, recorded: Reads) -> Iterator[str]:
    by_tag = operations()
    for position, machine in states(release):
        for packed, was in recorded.get(position, ()):
            read = decode(packed, type=by_tag[decode(packed)[0]])
            if (now := response_layout(machine, read)) != was:
                yield f"{read} after {position}: was {was} in {release}, is now {now}"
