"""How long a replica answers nobody because of a single request, at the largest that its fields allow.

The operations are found in the machine, and their values from the types of their fields: so a new one needs
nothing here. Each is applied to objects that another one has filled, and to one for which many calls wait. It
is refused as well: because of a token with many grants, and because something is wrong at its end.

Invariants:
  1. Of several runs the shortest counts, in CPU time: other programs do not change that.
"""

from __future__ import annotations

import itertools
import time
from collections.abc import Callable, Collection, Iterable, Iterator
from contextlib import suppress
from functools import partial
from typing import Any, Final, NamedTuple, TypeVar

import msgspec
from msgspec import inspect

from raftcoord.machine import Machine
from raftcoord.objects.event import operations as event
from raftcoord.objects.kinds import KINDS
from raftcoord.objects.store.operations import PARTS_MAX, Commit
from raftcoord.objects.topic import operations as topic
from raftcoord.objects.variable import operations as variable
from raftcoord.protocol.cluster import RaiseVersion
from raftcoord.protocol.errors import Code
from raftcoord.protocol.frames import FRAME_BYTES_MAX, encode_frame
from raftcoord.protocol.operation import SEQUENCE_MAX, Operation, Stores, name_of
from raftcoord.protocol.permissions import PATTERNS_MAX, Permissions
from raftcoord.protocol.requests import Command, request_decoder, tag_of
from raftcoord.protocol.sessions import OpenSession
from raftcoord.protocol.values import NAME_BYTES_MAX, VALUE_BYTES_MAX, pack_value
from raftcoord.protocol.versions import THIS_RELEASE

RUNS: Final = 3
WAITS: Final = 10_000  # as many as one client may have
_SHORT_MS: Final = 5.0  # what is below that is not measured again
_WAITS_AT_ONCE: Final = 1000
_ROOM: Final = FRAME_BYTES_MAX - 64 * 1024  # for the values in one request
_CHOICES_MAX: Final = 4  # of a field, if the first ones do not go together with others
_SMALL: Final = pack_value(1)
_A_NUMBER: Final = 3  # the first one that is given out after those of the sessions, such as a fence

T = TypeVar("T")


class Row(NamedTuple):
    """How long one request took."""

    ms: float
    operation: str
    circumstances: str


# The largest operations.


def _value_of(part: Any, last: Any) -> bytes:
    """Return the largest value that consists of such parts."""
    return pack_value([*[part] * ((VALUE_BYTES_MAX - 100) // len(pack_value(part))), last])


_PARTS: Final[tuple[Any, ...]] = ("ab", {"id": 1, "name": "a job"}, [], (1,), 1.5)
FILLED: Final = [_value_of(part, 1) for part in _PARTS]
ASKED: Final = [_value_of(part, 1.0) for part in _PARTS]  # equal, and packed otherwise


def _names() -> Iterator[bytes]:
    for number in itertools.count():
        yield pack_value(f"{number:0{NAME_BYTES_MAX - 3}}")


def _choices(kind: inspect.Type, value: bytes, names: Iterator[bytes], room: int) -> Iterator[Any]:
    """Yield values of a field, the largest first."""
    match kind:
        case inspect.BytesType(max_length=int(longest)) if longest > NAME_BYTES_MAX:
            yield value if len(value) <= min(longest, room) else value[: min(longest, room)]
        case inspect.BytesType():
            yield next(names)
        case inspect.IntType(ge=int(low), le=int(high)):
            yield from (_A_NUMBER,) if high == SEQUENCE_MAX else (high, low, low + 1)
        case inspect.ListType(item_type=items, max_length=int(most)):
            for count in dict.fromkeys([most, min(most, room // VALUE_BYTES_MAX), 1]):
                yield [next(_choices(items, value, names, room // count)) for _ in range(count)]
        case inspect.UnionType(types=types):
            for one in sorted(types, key=lambda one: isinstance(one, inspect.NoneType | inspect.IntType)):
                yield from _choices(one, value, names, room)
        case inspect.StructType(cls=made, fields=fields):
            yield from _made(made, fields, value, lambda: names, room)
        case inspect.BoolType():
            yield from (False, True)
        case inspect.StrType():
            yield "0" * (kind.min_length or 0)
        case _:
            yield None


def _made(
    made: type[T],
    fields: Iterable[inspect.Field],
    value: bytes,
    names: Callable[[], Iterator[bytes]],
    room: int,
) -> Iterator[T]:
    """Yield structures whose fields go together."""
    fields = list(fields)
    room //= max(1, sum(isinstance(field.type, inspect.ListType) for field in fields))
    by_name = {
        field.name: list(itertools.islice(_choices(field.type, value, names(), room), _CHOICES_MAX))
        for field in fields
    }
    for chosen in itertools.product(*by_name.values()):
        with suppress(ValueError):
            yield made(**dict(zip(by_name, chosen, strict=True)))


def largest(operation: type[Operation[Any]], value: bytes, room: int = _ROOM) -> Operation[Any]:
    """Return an operation with the largest fields that go together; all begin with the same names."""
    described = inspect.type_info(operation)
    assert isinstance(described, inspect.StructType)
    return next(_made(operation, described.fields, value, _names, room))


def _waiting(operation: type[Operation[Any]]) -> Iterator[tuple[Operation[Any], Operation[Any]]]:
    """Yield small operations, of which the second one may have to wait for the first one."""
    one = largest(operation, _SMALL, VALUE_BYTES_MAX)
    fields = {name: getattr(one, name) for name in one.__struct_fields__}
    fields |= {name: value[:1] for name, value in fields.items() if type(value) is list}
    fields |= {name: 0 for name, value in fields.items() if value == _A_NUMBER}
    fields |= {"count": 1} if "count" in fields else {}
    for numbers in ({}, {name: 1 for name, value in fields.items() if type(value) is int and value}):
        first, then = (
            {name: is_set or name == "wait" for name, value in fields.items() if type(value) is bool}
            for is_set in (False, True)
        )
        yield operation(**fields | numbers | first), operation(**fields | numbers | then)


_CROWDED: Final = (
    ("events", event.Wait, event.Set),
    ("topics", topic.Read, topic.Publish),
    ("variables", variable.Get, variable.Set),
)


# Measuring.


def _took_ms(function: Callable[[], Any]) -> float:
    began = time.thread_time()
    function()
    return 1000 * (time.thread_time() - began)


class _Replica:
    """A machine with sessions, to which entries of the log come."""

    def __init__(self) -> None:
        self.machine = Machine(KINDS)
        self._sequences: dict[int, int] = {}
        self._apply(Command(0, 0, 0, RaiseVersion(THIS_RELEASE.max_version, THIS_RELEASE.name)))
        for number in range(2):
            opened = self._apply(Command(0, 0, 0, OpenSession(number.to_bytes(16), 1000, "")))
            self._sequences[opened[0][1]] = 0

    def _apply(self, *commands: Command[Any]) -> list[Any]:
        return self.machine.apply_entry(msgspec.msgpack.encode((0, commands))).results

    def _command(self, session: int, operation: Operation[Any]) -> Command[Any]:
        self._sequences[session] += 1
        return Command(session, self._sequences[session], 0, operation)

    def send(self, *operations: Operation[Any], is_same: bool = False) -> int:
        """Apply operations of another client, or of the one that is measured then; return the last code."""
        session = max(self._sequences) if is_same else min(self._sequences)
        code: int = self._apply(*(self._command(session, one) for one in operations))[-1][0]
        return code

    def measure_ms(self, operation: Operation[Any]) -> float:
        """Return how long it takes to read, to apply and to answer a request."""
        session = max(self._sequences)
        request = msgspec.msgpack.encode(self._command(session, operation))
        entry = msgspec.msgpack.encode((0, [msgspec.Raw(request)]))
        payload = b"\x93" + request[1 + len(msgspec.msgpack.encode(session)) :]
        decode = request_decoder(self.machine.requests)

        def serve() -> None:
            asked = decode(payload).operation
            answer = self.machine.query(asked) if asked.is_read else None
            if answer is not None:
                encode_frame(answer)
            elif type(asked) in self.machine.logged_operations:
                applied = self.machine.apply_entry(entry)
                for one in (*applied.results, *applied.completed):
                    encode_frame(one)

        return _took_ms(serve)


def _shortest(measure: Callable[[], float]) -> float:
    first = measure()
    return first if first < _SHORT_MS else min(first, *(measure() for _ in range(RUNS - 1)))


def _after(earlier: type[Operation[Any]] | None, operation: type[Operation[Any]], place: int) -> float:
    replica = _Replica()
    if earlier is not None:
        replica.send(largest(earlier, FILLED[place]))
    return replica.measure_ms(largest(operation, ASKED[place]))


def _while_many_wait(waiting: type[Operation[Any]], operation: type[Operation[Any]]) -> float:
    for first, then in _waiting(waiting):
        replica = _Replica()
        replica.send(first, is_same=True)  # it may get what the others wait for
        if replica.send(then) == Code.WAITING:
            for _ in range(WAITS // _WAITS_AT_ONCE):
                replica.send(*[then] * _WAITS_AT_ONCE)
            return replica.measure_ms(largest(operation, _SMALL))
    return 0.0  # it waits only because of an option of its object


def _measure_with_max_waiters(waiting: type[Operation[Any]], change: type[Operation[Any]]) -> float:
    """Measure a transaction that answers as many calls as may wait for what it changes."""
    replica, names = _Replica(), list(itertools.islice(_names(), PARTS_MAX))
    _, wait = next(_waiting(waiting))
    waits = [msgspec.structs.replace(wait, name=name) for name in names]
    for _ in range(WAITS // len(names)):
        replica.send(*waits)
    one = {"values": [_SMALL]} if hasattr(change, "values") else {}
    changes: list[Any] = [
        msgspec.structs.replace(largest(change, _SMALL), name=name, **one) for name in names
    ]
    return replica.measure_ms(Commit([], changes))


def _refused_by_permissions(operation: type[Operation[Any]]) -> float:
    grants = tuple(f"{number:0{NAME_BYTES_MAX - 4}}" for number in range(PATTERNS_MAX))
    rights, asked = Permissions(grants, grants), largest(operation, _SMALL)
    return _took_ms(lambda: rights.missing_permission(asked))


def _refused_as_malformed(operation: type[Operation[Any]], end: bytes) -> float:
    plain = msgspec.msgpack.encode(largest(operation, FILLED[0], _ROOM // 2))
    fields = msgspec.msgpack.decode(plain, type=list[msgspec.Raw])
    count = (FRAME_BYTES_MAX - len(plain) - 100) // len(end)
    fields[-1] = msgspec.Raw(b"\xdd" + count.to_bytes(4, "big") + end * count)
    payload = msgspec.msgpack.encode((1, 0, fields))
    decode = request_decoder(Machine(KINDS).requests)

    def refuse() -> None:
        with suppress(msgspec.ValidationError):
            assert type(decode(payload)) is not Operation

    return _took_ms(refuse)


def _of_kinds() -> dict[str, list[type[Operation[Any]]]]:
    by_kind: dict[str, list[type[Operation[Any]]]] = {}
    for operation in sorted(Machine(KINDS).requests, key=tag_of):
        by_kind.setdefault(name_of(operation).partition("_")[0], []).append(operation)
    return by_kind


def rows(kinds: Collection[str] = ()) -> Iterator[Row]:
    """Measure every operation that clients may ask for, or those of some kinds."""
    by_kind = _of_kinds()
    for kind, operations in by_kind.items():
        if kinds and kind not in kinds:
            continue
        # What is about several objects meets those of all kinds.
        others = operations if kind != "store" else [one for some in by_kind.values() for one in some]
        for operation in operations:
            for circumstances, measure in _scenarios(operation, others):
                yield Row(_shortest(measure), name_of(operation), circumstances)


def _scenarios(
    operation: type[Operation[Any]], others: list[type[Operation[Any]]]
) -> Iterator[tuple[str, Callable[[], float]]]:
    yield "alone", partial(_after, None, operation, 0)
    places = range(len(_PARTS)) if largest(operation, ASKED[0]).compared_bytes else range(1)
    for earlier in others:
        if earlier.stores is Stores.DATA:
            for place in places:
                yield f"after {name_of(earlier)}", partial(_after, earlier, operation, place)
        if "wait" in earlier.__struct_fields__:
            what = f"while {WAITS:,} {name_of(earlier)} wait"
            yield what, partial(_while_many_wait, earlier, operation)
    if operation is Commit:
        for kind, waiting, change in _CROWDED:
            yield f"while many wait for its {kind}", partial(_measure_with_max_waiters, waiting, change)
    yield "denied", partial(_refused_by_permissions, operation)
    for end in (b"\x90", b"\xa2ab"):
        yield "malformed", partial(_refused_as_malformed, operation, end)


def worst(kinds: Collection[str] = ()) -> list[Row]:
    """Return the requests that take longest, one for each operation."""
    found: dict[str, Row] = {}
    for row in rows(kinds):
        found[row.operation] = max(row, found.get(row.operation, row))
    return sorted(found.values(), reverse=True)
