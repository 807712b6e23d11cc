"""Connections, authenticated or not, never exceed the file descriptor limit that a replica requests."""

import os
import resource
import socket
from collections.abc import Iterator
from pathlib import Path

import pytest

from raftcoord.protocol.addresses import parse_address
from raftcoord.runtime import Runtime
from raftcoord.server.host.fd_limit import (
    INTERNAL_FILES,
    OPS_FILES,
    PEER_FILES,
    FdBudget,
    fit_fd_budget,
    raise_file_limit,
)
from raftcoord.server.replica import ReplicaServer
from tests.support.autojump_loop import LoopClock, let_pass, until
from tests.support.server_harness import free_address, make_config


@pytest.fixture
def file_limit() -> Iterator[int]:
    """Yield the hard limit, and restore the soft limit afterwards."""
    soft, hard = resource.getrlimit(resource.RLIMIT_NOFILE)
    yield hard
    resource.setrlimit(resource.RLIMIT_NOFILE, (soft, hard))


def files() -> int:
    return len(os.listdir("/dev/fd"))


@pytest.mark.parametrize("said", [b"", b"\0", b"G", b"\x16\x03\x01"], ids=repr)
async def test_connection_flood_on_all_ports_stays_within_fd_budget(tmp_path: Path, said: bytes) -> None:
    shares = FdBudget(clients=20, surplus=10, waiting=15)
    config = make_config(tmp_path, ops_listen=free_address())
    server = ReplicaServer(config, Runtime(clock=LoopClock()), fd_budget=shares)
    await server.start()
    flood = []
    try:
        await until(lambda: server.frontend.is_serving)
        before = files()
        for address in (config.listen, config.members[config.name], config.ops_listen):
            for _ in range(250):
                one = socket.create_connection(parse_address(address))
                one.send(said)
                flood.append(one)
            await let_pass(0.01)
            taken = files() - before - len(flood)
            assert taken <= shares.files - INTERNAL_FILES
        assert taken > 20  # the flood did consume descriptors
    finally:
        for one in flood:
            one.close()
        await server.stop()


@pytest.mark.parametrize("allowed", [500, 700, 1024, 4096, 10_000, 11_100, 20_000])
def test_fd_budget_shrinks_to_fit_lower_system_limit(allowed: int) -> None:
    wanted = FdBudget(10_000)
    shares = fit_fd_budget(allowed, wanted)
    assert shares.files <= allowed
    assert (shares == wanted) == (allowed >= wanted.files)
    assert min(shares.clients, shares.surplus, shares.waiting) > 0


def test_fd_limit_is_raised_or_shortfall_is_logged(
    file_limit: int, caplog: pytest.LogCaptureFixture, monkeypatch: pytest.MonkeyPatch
) -> None:
    connections = min(file_limit, 20_000) // 2
    resource.setrlimit(resource.RLIMIT_NOFILE, (600, file_limit))
    assert raise_file_limit(connections) == FdBudget(connections)
    assert resource.getrlimit(resource.RLIMIT_NOFILE)[0] == FdBudget(connections).files
    assert not caplog.records
    monkeypatch.setattr(resource, "getrlimit", lambda _: (600, 700))
    monkeypatch.setattr(resource, "setrlimit", lambda *_: None)
    shares = raise_file_limit(connections)
    assert shares.clients < 700 - PEER_FILES - OPS_FILES - INTERNAL_FILES
    assert f"file_limit_low files=700 needed={FdBudget(connections).files}" in caplog.text
