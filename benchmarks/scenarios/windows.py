"""Measures a replica's longest turn while clients send a full window of one request type.

Every request type is sent at its maximum item count to a store with large objects. Types that carry values
are also sent with large values, and writes to many objects that have waiters. Reads are also sent as stale
reads, and long polls are woken all at once. `longest_step.py` runs this.

The replica is real, but its connections are in memory, so that it never waits for a client. A turn is one
whole iteration of its event loop, in CPU time. A window is cut short after `TURNS` turns with responses.
"""

import asyncio
import gc
import itertools
import logging
import tempfile
import time
from collections.abc import Callable, Collection, Iterable, Iterator
from functools import cache, partial
from typing import Any, Final, NamedTuple

import msgspec
from msgspec.structs import replace

from benchmarks.scenarios.requests import (
    ASKED,
    FILLED,
    WAITS,
    Row,
    largest,
    object_names,
    operations_by_kind,
    waiting_pairs,
)
from raftcoord.client.session.send_queue import IN_FLIGHT_MAX
from raftcoord.local.ports import reserve
from raftcoord.machine import Machine
from raftcoord.machine.context import LARGE_ANSWER_BYTES
from raftcoord.objects.kinds import KINDS
from raftcoord.objects.lock import operations as lock
from raftcoord.objects.queue import operations as queue
from raftcoord.objects.store import operations as store
from raftcoord.objects.topic import operations as topic
from raftcoord.objects.variable import operations as variable
from raftcoord.protocol.errors import Code
from raftcoord.protocol.frames import HEADER_BYTES, MAGIC, PROTOCOL_VERSION, encode_frame
from raftcoord.protocol.operation import BATCH_ITEMS_MAX, Operation, name_of
from raftcoord.protocol.requests import Command
from raftcoord.protocol.sessions import OpenSession
from raftcoord.protocol.values import VALUE_BYTES_MAX, pack_name, pack_value
from raftcoord.server.config.settings import ServerConfig
from raftcoord.server.replica import ReplicaServer

CLIENT_COUNTS: Final = (1, 50)
TURNS: Final = 8
STORED_ITEMS: Final = 200_000
WAITERS_EACH: Final = 30  # on each of a window's objects
REPEAT_ABOVE_MS: Final = 80.0  # a slower result is the shorter of two runs
_READ_BYTES: Final = 256_000  # uvloop's buffer
_SOCKET_READS: Final = 8  # in one iteration, as from a socket buffer of 2 MB
_TTL_MS: Final = 600_000
_FIRST_SEQUENCE: Final = 10_000  # lower numbers prepare the state
_ITEM: Final = pack_value(0xC1)  # this byte makes the leader inspect every value
_NAME: Final = next(object_names())
_encode: Final = msgspec.msgpack.Encoder().encode


class _Client(asyncio.Transport):
    """An in-memory connection with a session. It discards the responses."""

    def __init__(self, server: ReplicaServer, number: int) -> None:
        super().__init__({"peername": ("127.0.0.1", number)})
        self.write_count = 0
        self.unsent: Iterator[bytes] = iter(())
        self._is_paused = False
        self.connection = server.frontend.new_connection()
        self.connection.connection_made(self)
        options = {"nonce": number.to_bytes(16), "ttl_ms": _TTL_MS}
        self.connection.data_received(encode_frame([MAGIC, PROTOCOL_VERSION, "session", options]))

    def upload(self) -> bool:
        """Deliver what one iteration would read from a socket. Return whether there may be more."""
        for _ in range(_SOCKET_READS):
            if self._is_paused:
                break
            if not (data := next(self.unsent, b"")):
                return False
            self.connection.data_received(data)
        return not self.connection.closed

    def write(self, data: Any) -> None:
        self.write_count += 1

    def pause_reading(self) -> None:
        self._is_paused = True

    def resume_reading(self) -> None:
        self._is_paused = False

    def set_write_buffer_limits(self, high: int | None = None, low: int | None = None) -> None:
        """Nothing is buffered."""

    def get_write_buffer_size(self) -> int:
        return 0

    def close(self) -> None:
        asyncio.get_running_loop().call_soon(self.connection.connection_lost, None)

    abort = close


class _Store:
    """Prepares a replica's state directly, without the log."""

    def __init__(self, machine: Machine, sessions: list[int]) -> None:
        self.machine, self.sessions = machine, sessions
        self._nonces = itertools.count(1000)

    def apply(self, operations: Iterable[Operation[Any]], session: int = 0) -> list[Any]:
        """Apply operations in the given session, or in a new one, and return their results."""
        if not session:
            opening = OpenSession(next(self._nonces).to_bytes(16), _TTL_MS, "")
            session = self.machine.apply(0, [Command(0, 0, 0, opening)]).results[0][1]
        commands = [Command(session, number, 0, each) for number, each in enumerate(operations, 1)]
        return self.machine.apply(0, commands).results


class Window(NamedTuple):
    """One scenario.

    Attributes:
        prepare: fills the store, and returns the operations that each client sends in rotation.
        control: the control request that carries them, if any.
        then: a write that follows once all have arrived.
    """

    circumstances: str
    prepare: Callable[[_Store], list[Operation[Any]]]
    control: str = ""
    then: Operation[Any] | None = None


@cache
def _largest(operation: type[Operation[Any]], value: bytes) -> Operation[Any]:
    """Like `largest`, but without the filters and options that would leave a request nothing to do."""
    one = largest(operation, value, 2 * VALUE_BYTES_MAX)
    plain: dict[str, Any] = {
        "namespace": None,
        "after": None,
        "offset": 0,
        "prefix": "key",
        "target": pack_name("target"),
    }
    fields = {name: plain[name] for name in one.__struct_fields__ if name in plain}
    if not isinstance(one, queue.Move):
        fields.pop("target", None)
    if hasattr(one, "definition"):
        fields["definition"] = replace(one.definition, times="cron UTC 0 6 * * *")
    return replace(one, **fields)


def _on_large_objects(operation: Operation[Any], state: _Store) -> list[Operation[Any]]:
    kind, items, times = (
        name_of(type(operation)).partition("_")[0],
        [_ITEM] * BATCH_ITEMS_MAX,
        STORED_ITEMS // BATCH_ITEMS_MAX,
    )
    if kind == "queue":
        state.apply([queue.Put(_NAME, items)] * times)
    elif kind == "topic":
        state.apply([_largest(topic.Publish, _ITEM)] * 2)
    elif kind in ("variable", "store"):
        seen = state.apply([variable.Set(_NAME, FILLED[0])])[0][1]
        state.apply(variable.Set(pack_name(f"key{number}"), _ITEM) for number in range(1000))
        if isinstance(operation, store.Changes):
            return [replace(operation, seen=seen)]
    return [operation]


def _named(operation: Operation[Any], name: bytes) -> Operation[Any]:
    return replace(operation, **({"name": name} if hasattr(operation, "name") else {"names": [name]}))


def _on_waiters(
    waiting: type[Operation[Any]], operation: Operation[Any], state: _Store
) -> list[Operation[Any]]:
    """Make many calls wait on each of a window's objects, which the first client holds if it can."""
    names = [pack_name(str(number)) for number in range(IN_FLIGHT_MAX)]
    for number, (first, then) in enumerate(waiting_pairs(waiting)):
        probe = pack_name(f"probe{number}")
        if state.apply([_named(first, probe), _named(then, probe)])[-1][0] == Code.WAITING:
            break
    held = state.apply((_named(first, name) for name in names), state.sessions[0])
    waits = [_named(then, name) for name in names] * WAITERS_EACH
    for start in range(0, len(waits), WAITS):
        state.apply(waits[start : start + WAITS])
    if isinstance(operation, lock.Release):
        return [lock.Release(payload[0]) for _, payload in held]
    if hasattr(operation, "values"):
        operation = replace(operation, values=[_ITEM] * WAITERS_EACH)
    if isinstance(operation, queue.Put):
        operation = replace(operation, delay_ms=0)
    return [_named(operation, name) for name in names]


def _on_one_crowd(operation: Operation[Any], state: _Store) -> list[Operation[Any]]:
    """Make the connected clients wait for the variable, so that the replica must send its value to them."""
    for session in state.sessions:
        state.apply([variable.Get(_NAME)] * ((WAITS - 1) // len(state.sessions)), session)
    return [operation]


def _long_poll(operation: Operation[Any], state: _Store) -> list[Operation[Any]]:
    if isinstance(operation, store.Changes):
        return [replace(operation, seen=state.machine.lineage[1])]
    state.apply([_largest(topic.Publish, _ITEM)])
    status: Any = state.machine.query(topic.Status(_NAME))
    return [replace(operation, offset=status[1][1], wait=True)]


def windows(operation: type[Operation[Any]], of_kind: list[type[Operation[Any]]]) -> Iterator[Window]:
    """Yield the scenarios for one request type."""
    small, large = _largest(operation, _ITEM), _largest(operation, ASKED[0])
    yield Window("large objects", partial(_on_large_objects, small))
    if large != small:
        yield Window("large values", partial(_on_large_objects, large))
    if operation.is_read:
        yield Window("stale reads", partial(_on_large_objects, small), "look")
    if operation is store.Changes:
        yield Window(
            "long polls", partial(_long_poll, small), "follow", variable.Set(pack_name("key"), _ITEM)
        )
    if operation is topic.Read:
        yield Window("long polls", partial(_long_poll, small), "follow", _largest(topic.Publish, _ITEM))
    waiting = [
        each for each in of_kind if "wait" in each.__struct_fields__ and not issubclass(each, queue.Put)
    ]
    is_taking = operation.is_read or operation.grants or operation.lends
    if waiting and not is_taking and (hasattr(small, "name") or operation is lock.Release):
        yield Window("objects with waiters", partial(_on_waiters, waiting[0], small))
        if operation is variable.Set:
            sent = replace(small, value=bytes(LARGE_ANSWER_BYTES - 100))  # waiters read a larger one again
            yield Window("a large value for many waiters", partial(_on_one_crowd, sent))


def _stream(bodies: list[bytes], control: str) -> Iterator[bytes]:
    """Yield a window of requests in the pieces that a socket would deliver."""
    buffer = bytearray()
    for number, body in zip(range(_FIRST_SEQUENCE, _FIRST_SEQUENCE + IN_FLIGHT_MAX), itertools.cycle(bodies)):
        head = _encode([-number, control, 0] if control else [number, 0, 0])[:-1]
        buffer += (len(head) + len(body)).to_bytes(HEADER_BYTES) + head + body
        while len(buffer) >= _READ_BYTES:
            yield bytes(buffer[:_READ_BYTES])
            del buffer[:_READ_BYTES]
    yield bytes(buffer)


async def _longest_turn_ms(clients: list[_Client], is_waiting: Callable[[_Client], object]) -> float:
    longest_s, turns, is_busy = 0.0, 0, True
    while is_busy and turns < TURNS:
        write_count, began = sum(client.write_count for client in clients), time.thread_time()
        is_busy = bool([client for client in clients if client.upload()])
        await asyncio.sleep(0)
        longest_s = max(longest_s, time.thread_time() - began)
        turns += sum(client.write_count for client in clients) > write_count
        is_busy = is_busy or any(is_waiting(client) for client in clients if not client.connection.closed)
    return 1000 * longest_s


async def _until(condition: Callable[[], bool]) -> None:
    while not condition():  # noqa: ASYNC110 (the replica has no event for these)
        await asyncio.sleep(0.001)


async def _measure_ms(window: Window, client_count: int, folder: str) -> float:
    ports, machine = reserve([0, 0]), Machine(KINDS)
    listen, peer = (port.address for port in ports)
    config = ServerConfig(
        name="r1", data_dir=folder, listen=listen, peer_listen=peer, ops_listen="", bootstrap="auto"
    )
    server = ReplicaServer(config, machine=machine)
    await server.start()
    try:
        await _until(lambda: server.frontend.is_serving)
        clients = [_Client(server, number) for number in range(client_count)]
        await _until(lambda: all(client.write_count for client in clients))
        sessions = [client.connection.session for client in clients]
        assert all(sessions), "the replica refused a session"
        stream = _stream(list(map(_encode, window.prepare(_Store(machine, sessions)))), window.control)
        for client, unsent in zip(clients, itertools.tee(stream, client_count), strict=True):
            client.unsent = unsent
        gc.collect(1)  # or one turn would scan the whole prepared state
        longest_ms = 0.0
        if window.then is not None:
            longest_ms = await _longest_turn_ms(
                clients, lambda _: server.frontend.connections.shared.queued_bytes
            )
            assert not server.frontend.subscribers.is_at_rest, "no long poll is waiting"
            clients[0].unsent = iter([encode_frame([1, 0, window.then])])
        return max(longest_ms, await _longest_turn_ms(clients, lambda each: each.connection.unanswered_count))
    finally:
        await server.stop()
        machine.clear()
        for port in ports:
            port.close()


def measure_ms(window: Window, client_count: int) -> float:
    """Return the longest turn of a new replica in one scenario."""
    logging.disable(logging.WARNING)
    try:
        with tempfile.TemporaryDirectory() as folder:
            return asyncio.run(_measure_ms(window, client_count, folder))
    finally:
        logging.disable(logging.NOTSET)
        gc.collect()


def rows(kinds: Collection[str] = ()) -> Iterator[Row]:
    """Measure every client operation, or only the operations of `kinds`."""
    for kind, operations in operations_by_kind().items():
        for operation in operations if not kinds or kind in kinds else ():
            for window, count in itertools.product(windows(operation, operations), CLIENT_COUNTS):
                took_ms = measure_ms(window, count)
                if took_ms > REPEAT_ABOVE_MS:
                    took_ms = min(took_ms, measure_ms(window, count))
                yield Row(
                    took_ms, name_of(operation), f"{window.circumstances}, {count} client{'s' * (count > 1)}"
                )
