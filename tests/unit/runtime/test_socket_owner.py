"""Finding the user behind a loopback connection. An application's local cluster admits only its owner."""

import io
import os
import socket
import sys
from collections.abc import Callable, Iterator
from pathlib import Path

import pytest

from raftcoord import LocalCluster, LocalClusterError
from raftcoord.protocol.errors import Code
from raftcoord.runtime import Runtime, socket_owner
from raftcoord.runtime.socket_owner import CLOSED, peer_uid, process_owner_uids
from raftcoord.server.auth import authorizer
from raftcoord.server.auth.authorizer import OWNED_BY_ANOTHER_USER
from raftcoord.server.replica import ReplicaServer
from tests.support.autojump_loop import until
from tests.support.server_harness import LoopClock, RawClient, make_config

OTHER = 4321
on_linux = pytest.mark.skipif(sys.platform != "linux", reason="only Linux reports the owner of a socket")


@pytest.fixture(params=["_query_netlink", "_scan_proc_net"])
def lookup_method(request: pytest.FixtureRequest, monkeypatch: pytest.MonkeyPatch) -> None:
    """Run the test with each of the two lookup methods."""
    monkeypatch.setattr(socket_owner, "_select_lookup", lambda: getattr(socket_owner, request.param))


@pytest.fixture(params=["127.0.0.1", "::1", "::ffff:127.0.0.1"])
def ends(request: pytest.FixtureRequest) -> Iterator[tuple[socket.socket, socket.socket]]:
    """Yield a connected client socket and server socket, for each address family."""
    family = socket.AF_INET6 if ":" in request.param else socket.AF_INET
    served = "::1" if request.param == "::1" else "127.0.0.1"
    try:
        listening = socket.create_server(
            (served, 0), family=socket.AF_INET6 if served == "::1" else socket.AF_INET
        )
    except OSError:
        pytest.skip("this machine has no IPv6")
    with listening, socket.socket(family) as client:
        client.connect((request.param, listening.getsockname()[1]))
        accepted, _ = listening.accept()
        with accepted:
            yield client, accepted


@on_linux
@pytest.mark.usefixtures("lookup_method")
def test_peer_uid_reports_owner_of_open_loopback_socket(ends: tuple[socket.socket, socket.socket]) -> None:
    client, accepted = ends
    known = accepted.getpeername(), accepted.getsockname()
    assert peer_uid(*known) == os.geteuid()
    client.send(b"a request whose sender does not wait for the answer")
    client.close()
    assert peer_uid(*known) == CLOSED, "Linux reports a closed socket as owned by root"


@on_linux
@pytest.mark.usefixtures("lookup_method")
@on_linux
@pytest.mark.skipif(os.geteuid() != 0, reason="only root can switch users")
def test_peer_uid_reports_other_user_that_owns_socket(ends: tuple[socket.socket, socket.socket]) -> None:
    first, accepted = ends
    with socket.create_server((accepted.getsockname()[0], 0), family=accepted.family) as listening:
        os.seteuid(OTHER)
        try:
            client = socket.socket(first.family)
        finally:
            os.seteuid(0)
        with client:
            client.connect((first.getpeername()[0], listening.getsockname()[1]))
            connection, address = listening.accept()
            with connection:
                assert peer_uid(address, connection.getsockname()) == OTHER


def test_sudo_uid_counts_as_process_owner_only_for_root(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(os, "geteuid", lambda: 0, raising=False)
    monkeypatch.setenv("SUDO_UID", "1000")
    assert process_owner_uids() == {0, 1000}
    monkeypatch.setattr(os, "geteuid", lambda: 7)
    assert process_owner_uids() == {0, 7}, "any user can set this variable"


@pytest.mark.parametrize(
    ("user", "is_of_program", "is_let_in"),
    [
        *((OTHER, True, False), (CLOSED, True, False), (None, True, True), (0, True, True)),
        (os.geteuid(), True, True),
        (OTHER, False, True),  # a service has clients that run as many users
    ],
)
async def test_local_cluster_admits_only_owning_user(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch, user: int | None, is_of_program: bool, is_let_in: bool
) -> None:
    tell: Callable[..., int | None] = lambda client, server: user  # noqa: E731
    monkeypatch.setattr(authorizer, "peer_uid", tell)
    server = ReplicaServer(make_config(tmp_path), Runtime(clock=LoopClock()), ends_with_owner=is_of_program)
    await server.start()
    try:
        await until(lambda: server.frontend.is_serving)
        for kind in ("observer", "session"):
            client = await RawClient.connect(server)
            answer = await client.hello(kind, {"session": 0, "nonce": bytes(16)})
            if is_let_in:
                assert answer[2] == Code.OK
            else:
                assert answer[2:] == [Code.UNAUTHENTICATED, OWNED_BY_ANOTHER_USER]
    finally:
        await server.stop()


@on_linux
@pytest.mark.parametrize(
    ("uid", "uid_map", "is_unmapped"),
    [
        (65534, "", True),
        (65534, "65534 0 1\n", True),
        (65534, "0 0 4294967295\n", False),
        (0, "0 7 1\n", False),
    ],
)
def test_unmapped_uid_owns_no_socket_and_starts_no_open_cluster(
    monkeypatch: pytest.MonkeyPatch, uid: int, uid_map: str, is_unmapped: bool
) -> None:
    contents = {"/proc/sys/kernel/overflowuid": "65534\n", "/proc/self/uid_map": uid_map}
    monkeypatch.setattr(
        socket_owner, "open", lambda path, encoding: io.StringIO(contents[path]), raising=False
    )
    monkeypatch.setattr(socket_owner, "_select_lookup", lambda: None)
    monkeypatch.setattr(os, "geteuid", lambda: uid)
    assert peer_uid(("127.0.0.1", 1), ("127.0.0.1", 2)) == (CLOSED if is_unmapped else None)
    if is_unmapped:
        with pytest.raises(
            LocalClusterError, match=r"require a token with `raftcoord up --host 127\.0\.0\.1`"
        ):
            LocalCluster(1)
