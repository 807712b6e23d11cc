"""Fuzzing the client port: no input raises into the event loop or disturbs other clients."""

import asyncio
import contextlib
from collections.abc import Iterator
from pathlib import Path
from typing import Any

import pytest
from hypothesis import HealthCheck, given, settings
from hypothesis import strategies as st

from raftcoord.objects.variable import operations as variable
from raftcoord.protocol.errors import Code
from raftcoord.protocol.frames import HEADER_BYTES, MAGIC, encode_frame
from raftcoord.protocol.operation import Operation
from raftcoord.protocol.requests import tag_of
from raftcoord.protocol.sessions import CloseSession
from raftcoord.runtime import Runtime
from raftcoord.server.replica import ReplicaServer
from tests.support.autojump_loop import JumpingLoop, LoopClock, let_pass, until
from tests.support.hypothesis_profiles import examples
from tests.support.random_operations import LOGGED, READS, any_operation, in_order
from tests.support.server_harness import NAME, VALUE, RawClient, make_config

JUNK = st.recursive(
    st.none()
    | st.booleans()
    | st.integers(-(2**63), 2**64 - 1)
    | st.floats(allow_nan=False)
    | st.text(max_size=20)
    | st.binary(max_size=40)
    | st.sampled_from([NAME, VALUE, "raftcoord", "session", "observer", "status", "keep_alive", "transfer"]),
    lambda inner: st.lists(inner, max_size=5) | st.dictionaries(st.text(max_size=5), inner, max_size=3),
    max_leaves=12,
)
OPERATIONS = in_order(LOGGED | READS)


@st.composite
def good_operation(draw: st.DrawFn) -> Operation[Any]:
    return any_operation(OPERATIONS, lambda options: draw(st.sampled_from(options))).made(
        draw(st.integers(0, 9))
    )


BAD_OPERATION = st.builds(
    lambda tag, fields: [tag, *fields],
    st.sampled_from([tag_of(operation) for operation in OPERATIONS]) | st.integers(-5, 140),
    st.lists(st.sampled_from([NAME, VALUE, True, False, 0, 1, -1]) | JUNK, max_size=5),
)
REQUEST = st.tuples(
    st.integers(-3, 50),
    st.integers(0, 60) | st.lists(st.integers(-1, 60), max_size=4) | JUNK,
    good_operation() | BAD_OPERATION | JUNK,
)
FRAME = (REQUEST | JUNK).map(encode_frame)
PIECES = st.lists(FRAME | st.binary(max_size=60), max_size=8)
OPENINGS = st.sampled_from(["none", "observer", "session"])


@contextlib.contextmanager
def running_server(directory: Path) -> Iterator[tuple[asyncio.Runner, JumpingLoop, ReplicaServer, RawClient]]:
    loop = JumpingLoop()
    with asyncio.Runner(loop_factory=lambda: loop) as runner:

        async def start() -> tuple[ReplicaServer, RawClient]:
            server = ReplicaServer(make_config(directory), Runtime(clock=LoopClock()))
            await server.start()
            await until(lambda: server.frontend.is_serving)
            # Examples advance virtual time, so the witness session has the maximum TTL.
            return server, await RawClient.with_session(server, nonce=b"w" * 16, ttl_ms=3_600_000)

        server, witness = runner.run(start())
        yield runner, loop, server, witness
        runner.run(server.stop())
        runner.run(loop.ending.aclose())


@pytest.fixture(scope="module")
def stage(tmp_path_factory: pytest.TempPathFactory) -> Iterator[Any]:
    with running_server(tmp_path_factory.mktemp("fuzz")) as parts:
        yield (*parts, [0])


async def opened(server: ReplicaServer, opening: str, nonce: bytes) -> RawClient:
    if opening == "session":
        return await RawClient.with_session(server, nonce=nonce, ttl_ms=500)
    return await (RawClient.observer(server) if opening == "observer" else RawClient.connect(server))


@settings(
    max_examples=examples(150), deadline=None, suppress_health_check=[HealthCheck.function_scoped_fixture]
)
@given(opening=OPENINGS, pieces=PIECES, cut=st.integers(0, 200))
def test_client_port_survives_arbitrary_bytes(
    stage: Any, opening: str, pieces: list[bytes], cut: int
) -> None:
    runner, loop, server, witness, counter = stage
    data = b"".join(pieces)
    counter[0] += 1

    async def example() -> None:
        client = await opened(server, opening, counter[0].to_bytes(16, "big"))
        client.send_bytes(data[:cut])
        await let_pass(0)
        client.send_bytes(data[cut:])
        with contextlib.suppress(OSError):  # the server may have closed it already
            client.writer.write_eof()
            await client.reader.read()
        await client.close()
        answer = await witness.ask([counter[0], counter[0] - 1, variable.Set(NAME, VALUE)])
        assert answer[:2] == [counter[0], 0]

    runner.run(example())
    assert not loop.failures, loop.failures
    assert server.fatal_error is None


@pytest.mark.parametrize(
    ("opening", "head"),
    [
        ("none", b"\x92" + encode_frame(MAGIC)[HEADER_BYTES:]),  # the version of a hello
        ("session", b"\x93\x01\x00"),  # the operation of a request
        ("observer", b"\x92\xff"),  # the name of a connection-level request
    ],
)
def test_client_port_rejects_deeply_nested_frame_without_crashing(
    stage: Any, opening: str, head: bytes
) -> None:
    runner, loop, server, _, counter = stage

    async def example(depth: int) -> None:
        counter[0] += 1
        client = await opened(server, opening, counter[0].to_bytes(16, "big"))
        payload = head + b"\x91" * depth + b"\xc0"
        client.send_bytes(len(payload).to_bytes(HEADER_BYTES, "big") + payload)
        assert (await client.receive())[-2] in (Code.UNKNOWN_OPERATION, Code.UNSUPPORTED_VERSION)
        await client.close()

    for depth in (10, 900, 1000, 1022):
        runner.run(example(depth))
    assert not loop.failures, loop.failures


@settings(
    max_examples=examples(100), deadline=None, suppress_health_check=[HealthCheck.function_scoped_fixture]
)
@given(requests=st.lists(REQUEST, min_size=1, max_size=10))
def test_fuzzed_requests_get_response_or_connection_closes(stage: Any, requests: list[Any]) -> None:
    runner, loop, server, _, counter = stage
    counter[0] += 1  # nonces must be unique, even when an example is replayed
    nonce = counter[0].to_bytes(16, "big")

    async def example() -> None:
        client = await RawClient.with_session(server, nonce=nonce, ttl_ms=500)
        for request in requests:
            client.send(request)
        # This ends the session and its connection. If an earlier request has already acknowledged this
        # sequence number, the session ends when its TTL expires instead.
        client.send([10_000, 0, CloseSession()])
        answered = {message[0] for message in await client.rest()}
        await client.close()
        wanted = {request[0] for request in requests}
        ended = 10_000 in answered
        # id 0 covers all requests
        assert not ended or wanted <= answered or 0 in answered, (wanted, answered)

    runner.run(example())
    assert not loop.failures, loop.failures
