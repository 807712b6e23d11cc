"""Measures how long a single request of maximum size blocks a replica.

Operations are discovered from the state machine, and their values are generated from their field types, so a
new operation needs no change here. Each is applied to objects that another operation has filled, and to an
object with many waiters. Two rejections are measured as well: by a token with many permissions, and because
the end of the request is malformed.

Invariants:
  1. The result is the shortest of several runs, in CPU time, which other processes do not affect.
"""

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
from raftcoord.protocol.fenced import HELD_TOKENS_MAX, Guards, TokenRange
from raftcoord.protocol.frames import FRAME_BYTES_MAX, encode_frame
from raftcoord.protocol.operation import SEQUENCE_MAX, Operation, Stores, name_of
from raftcoord.protocol.permissions import PATTERNS_MAX, Permissions
from raftcoord.protocol.requests import Command, request_decoder, tag_of
from raftcoord.protocol.sessions import OpenSession
from raftcoord.protocol.values import NAME_BYTES_MAX, VALUE_BYTES_MAX, pack_value
from raftcoord.protocol.versions import THIS_RELEASE

RUNS: Final = 3
WAITS: Final = 10_000  # the limit for one client
_SHORT_MS: Final = 5.0  # faster results are not measured again
_WAITS_AT_ONCE: Final = 1000
_ROOM: Final = FRAME_BYTES_MAX - 64 * 1024  # bytes available for values in one request
_CHOICES_MAX: Final = 4  # candidates per field, in case the first ones conflict with other fields
_SMALL: Final = pack_value(1)
_A_NUMBER: Final = 3  # the first id issued after the two session ids, such as a fencing token

T = TypeVar("T")


class Row(NamedTuple):
    """The duration of one request in one scenario."""

    ms: float
    operation: str
    circumstances: str


# Generating operations of maximum size.


def _value_of(part: Any, last: Any) -> bytes:
    """Return the largest packed list of repeated `part`, ending with `last`."""
    return pack_value([*[part] * ((VALUE_BYTES_MAX - 100) // len(pack_value(part))), last])


_PARTS: Final[tuple[Any, ...]] = ("ab", {"id": 1, "name": "a job"}, [], (1,), 1.5)
FILLED: Final = [_value_of(part, 1) for part in _PARTS]
ASKED: Final = [_value_of(part, 1.0) for part in _PARTS]  # equal to FILLED, but encoded differently


def object_names() -> Iterator[bytes]:
    for number in itertools.count():
        yield pack_value(f"{number:0{NAME_BYTES_MAX - 3}}")


def _choices(kind: inspect.Type, value: bytes, names: Iterator[bytes], room: int) -> Iterator[Any]:
    """Yield candidate values for a field, largest first."""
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
        case inspect.AnyType():  # the write inside a `Fenced`
            yield variable.Set(next(names), value)
        case inspect.StructType(cls=made) if made is Guards:
            yield Guards((TokenRange(_A_NUMBER, 1),) * HELD_TOKENS_MAX)
        case inspect.StructType(cls=made, fields=fields):
            yield from _made(made, fields, value, lambda: names, room)
        case inspect.LiteralType(values=values):
            yield from values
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
    """Yield each valid struct that can be built from the fields' candidate values."""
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
    """Return the largest valid instance of `operation`. All instances use the same sequence of names."""
    described = inspect.type_info(operation)
    assert isinstance(described, inspect.StructType)
    return next(_made(operation, described.fields, value, object_names, room))


def waiting_pairs(operation: type[Operation[Any]]) -> Iterator[tuple[Operation[Any], Operation[Any]]]:
    """Yield pairs of small operations in which the first may make the second wait."""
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


# Measurement.


def _took_ms(function: Callable[[], Any]) -> float:
    began = time.thread_time()
    function()
    return 1000 * (time.thread_time() - began)


class _Replica:
    """A state machine with two sessions, to which log entries are applied directly."""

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
        """Apply operations from the other session (the measured one if `is_same`); return the last code."""
        session = max(self._sequences) if is_same else min(self._sequences)
        code: int = self._apply(*(self._command(session, one) for one in operations))[-1][0]
        return code

    def measure_ms(self, operation: Operation[Any]) -> float:
        """Return the CPU time to decode and apply a request, and to encode its responses."""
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
    for first, then in waiting_pairs(waiting):
        replica = _Replica()
        replica.send(first, is_same=True)  # it may acquire what the others then wait for
        if replica.send(then) == Code.WAITING:
            for _ in range(WAITS // _WAITS_AT_ONCE):
                replica.send(*[then] * _WAITS_AT_ONCE)
            return replica.measure_ms(largest(operation, _SMALL))
    return 0.0  # this operation waits only if its object is configured to


def _measure_with_max_waiters(waiting: type[Operation[Any]], change: type[Operation[Any]]) -> float:
    """Measure a transaction that wakes the maximum number of waiters."""
    replica, names = _Replica(), list(itertools.islice(object_names(), PARTS_MAX))
    _, wait = next(waiting_pairs(waiting))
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


def operations_by_kind() -> dict[str, list[type[Operation[Any]]]]:
    by_kind: dict[str, list[type[Operation[Any]]]] = {}
    for operation in sorted(Machine(KINDS).requests, key=tag_of):
        by_kind.setdefault(name_of(operation).partition("_")[0], []).append(operation)
    return by_kind


def rows(kinds: Collection[str] = ()) -> Iterator[Row]:
    """Measure every client operation, or only the operations of `kinds`."""
    by_kind = operations_by_kind()
    for kind, operations in by_kind.items():
        if kinds and kind not in kinds:
            continue
        # Store operations span objects, so combine them with operations of every kind.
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
            what = f"with {WAITS:,} waiting {name_of(earlier)} calls"
            yield what, partial(_while_many_wait, earlier, operation)
    if operation is Commit:
        for kind, waiting, change in _CROWDED:
            yield f"with many waiters on its {kind}", partial(_measure_with_max_waiters, waiting, change)
    yield "denied", partial(_refused_by_permissions, operation)
    for end in (b"\x90", b"\xa2ab"):
        yield "malformed", partial(_refused_as_malformed, operation, end)


def worst(kinds: Collection[str] = ()) -> list[Row]:
    """Return the slowest scenario of each operation, slowest first."""
    found: dict[str, Row] = {}
    for row in rows(kinds):
        found[row.operation] = max(row, found.get(row.operation, row))
    return sorted(found.values(), reverse=True)
