"""RAFTCOORD_ADDRESS_FILE: its format, and which clients follow it. Fake replicas, in virtual time."""

import codecs
import collections
import contextlib
import os
import pickle
from concurrent.futures import Future

import pytest

from raftcoord import Admin, AuthenticationFailed, Client, NotConnected, RaftcoordError, Variable, aio
from raftcoord.brokers.clients import BrokerConfig, client_for_config
from raftcoord.cli.app import run
from raftcoord.client import addresses
from raftcoord.client.addresses import AddressFileError, KnownReplicas, Learned, address_from_environment
from raftcoord.client.net import address_file_reader
from raftcoord.http_api.capacity import Capacity
from raftcoord.http_api.token_clients import TokenClients
from raftcoord.protocol.errors import Code
from raftcoord.protocol.tokens import Token
from raftcoord.runtime import Runtime
from tests.support.autojump_loop import LoopClock, let_pass
from tests.support.fake_replica import Peer, refusal, welcome
from tests.support.server_harness import free_address

A_TOKEN = Token("farm", bytes(32)).text


@pytest.fixture
def file(tmp_path, monkeypatch):
    def read_at_once(function):  # virtual time does not wait for threads
        future = Future()
        future.set_result(function())
        return future

    monkeypatch.setattr(address_file_reader, "start_thread", read_at_once)
    monkeypatch.setattr(addresses, "_files", {})
    monkeypatch.setenv("RAFTCOORD_ADDRESS_FILE", str(tmp_path / "address"))
    return tmp_path / "address"


def replica(cluster="ours", **options):
    def hello(number, asked):
        is_ours = asked.get("cluster") in (None, "", cluster)
        return (
            welcome(cluster=cluster, **options) if is_ours else refusal(Code.OTHER_CLUSTER, "other cluster")
        )

    return Peer(hello=hello)


def rejecting(code=Code.UNAUTHENTICATED):
    return Peer(hello=lambda *_: refusal(code, "rejected"))


@contextlib.asynccontextmanager
async def new_client(address=None, learned=None):
    client = aio.Client(address, session_ttl="5m", set_as_default=False, runtime=Runtime(clock=LoopClock()))
    if learned:
        client.replicas.add(learned)  # as unpickling does
    try:
        yield client
    finally:
        await client.close()


@pytest.mark.parametrize(
    "data",
    [
        b"n1:1,n2:2,[::1]:3",
        b"n1:1\nn2:2\n[::1]:3\n",
        b"n1:1,\r\n\r\n\tn2:2 , [::1]:3\r\n",
        b"n1:1\rn2:2\r[::1]:3\r",
        "# Köln, job 7\nn1:1  # old: n9:9, n8:8\nn2:2#\n[::1]:3\nn1:1".encode(),
        codecs.BOM_UTF8 + b"n1:1\nn2:2\n[::1]:3",
        "n1:1\r\nn2:2\r\n[::1]:3\r\n".encode("utf-16"),
    ],
)
def test_address_file_is_read_as_people_save_it(file, data):
    file.write_bytes(data)
    assert address_from_environment() == "n1:1,n2:2,[::1]:3"


@pytest.mark.parametrize(
    ("data", "problem"),
    [
        (None, "cannot be read: No such file"),
        (b"", "has no address"),
        (b"# n1:1\n,\n", "has no address"),
        (b"n1:1\nn2:2 n3:3", "has an invalid address in line 2"),
        (b"RAFTCOORD_ADDRESS=n1:1", "has an invalid address in line 1"),
        (b"n1:1\n\nn2:", "has an invalid address in line 3"),
        (b"\xff\xff", "is neither UTF-8"),
        (A_TOKEN.encode(), "has a token in line 1"),
        ("\n".join(f"n{number}" for number in range(101)).encode(), "has more than 100 addresses"),
        (b"n1:1" + b" " * 2**16, "is larger than 65536 bytes"),
    ],
    ids=lambda value: value if isinstance(value, str) else "",
)
def test_unusable_address_file_is_an_error_and_never_a_private_cluster(file, capsys, data, problem):
    if data is not None:
        file.write_bytes(data)
    message = f"RAFTCOORD_ADDRESS_FILE: {file} {problem}"
    for user in (Client, aio.Client, Admin, lambda: Variable("x"), lambda: aio.Variable("x")):
        with pytest.raises(AddressFileError) as error:
            user()
        assert str(error.value).startswith(message)
    with pytest.raises(ConnectionError, match=problem):
        client_for_config(BrokerConfig("", None, None))
    for command in ("status", "variable get x", "lock x -- true"):
        assert run(command.split()) == 3
        assert capsys.readouterr().err.startswith(f"raftcoord: {message}")


def test_address_file_may_reach_both_limits(file):
    listed = ",".join(f"n{number}:1" for number in range(100))
    file.write_text(listed.ljust(2**16))
    assert address_from_environment() == listed


def test_given_addresses_win_over_the_address_file(file, monkeypatch):
    assert KnownReplicas(["n2:2"]).file is None  # a missing file is no error then
    file.write_text("n1:1")
    assert KnownReplicas(["n2:2"]).file is None
    monkeypatch.setenv("RAFTCOORD_ADDRESS", "n1:1,n3:3")
    assert (address_from_environment(), KnownReplicas(["n1:1"]).file) == ("n1:1,n3:3", None)


def test_address_option_wins_over_a_missing_file_beside_replica_settings(file, monkeypatch, capsys):
    for name, value in {"DATA_DIR": str(file.parent), "NAME": "r0", "PEERS": "r0=127.0.0.1:1"}.items():
        monkeypatch.setenv(f"RAFTCOORD_{name}", value)
    assert run(["status", "--address", "n1:port"]) == 2
    assert "n1:port" in capsys.readouterr().err


def test_relative_address_file_stays_the_same_file_for_future_workers(file, monkeypatch):
    file.write_text("n1:1")
    monkeypatch.chdir(file.parent)
    monkeypatch.setenv("RAFTCOORD_ADDRESS_FILE", "address")
    address_from_environment()
    assert os.environ["RAFTCOORD_ADDRESS_FILE"] == str(file.resolve())


def test_handles_keep_their_shared_client_and_new_clients_read_the_file_again(file):
    file.write_text("n1:1")
    with contextlib.closing(Variable("x").client) as shared:
        file.write_text("n2:2")
        with contextlib.closing(Client(set_as_default=False)) as new:
            assert (new.addresses, new.aio.replicas.file.path) == (("n2:2",), str(file))
        assert Variable("y").client is pickle.loads(pickle.dumps(shared)) is shared  # noqa: S301
        assert KnownReplicas(["n1:1"]).file is not None


async def test_client_follows_two_moves_and_keeps_its_session(file):
    first = await replica().__aenter__()
    file.write_text(first.address)
    async with new_client() as client:
        await client.connect()
        seeds, previous = client.addresses, first
        for _ in range(2):
            await previous.__aexit__(None, None, None)
            file.unlink()  # as while it is being replaced
            await let_pass(2)
            previous = await replica().__aenter__()
            file.write_text(previous.address)
            await previous.until(lambda peer: peer.hellos)
            await client.connect()
            assert previous.hellos[0]["session"] == client.session_id
            assert (client.addresses, client.address) == (seeds, previous.address)
            assert client.replicas.learned == Learned((previous.address,), "ours").with_file(str(file))
        await previous.__aexit__(None, None, None)


async def test_client_does_not_follow_the_file_to_another_cluster(file):
    async with replica("other") as other, contextlib.AsyncExitStack() as stack:
        async with replica() as ours:
            file.write_text(ours.address)
            client = await stack.enter_async_context(new_client())
            await client.connect()
            file.write_text(other.address)
        await other.until(lambda peer: peer.hellos)
        with pytest.raises(RaftcoordError, match="other cluster"):
            await aio.Variable("x", client=client).set(1)
        assert other.requests == []


@pytest.mark.parametrize("code", [Code.UNAUTHENTICATED, Code.OTHER_CLUSTER])
async def test_another_cluster_at_an_abandoned_address_does_not_hide_the_move(file, code):
    async with rejecting(code) as squatter, replica() as ours:
        file.write_text(squatter.address)
        async with new_client() as client:
            client.replicas.update_advertised([squatter.address])
            file.write_text(ours.address)
            await client.connect()
            assert client.address == ours.address


async def test_rejection_at_the_listed_address_is_reported(file):
    async with rejecting() as ours:
        file.write_text(ours.address)
        async with new_client() as client:
            with pytest.raises(AuthenticationFailed):
                await client.connect()


async def test_file_is_not_reread_during_an_election(file):
    async with Peer(hello=lambda *_: refusal(Code.NOT_LEADER)) as follower, replica() as elsewhere:
        file.write_text(follower.address)
        async with new_client() as client:
            file.write_text(elsewhere.address)
            with pytest.raises(NotConnected):
                await client.connect(3)


@pytest.mark.parametrize("cluster", ["ours", ""])
async def test_client_pickled_before_a_move_finds_its_cluster_in_a_later_process(file, cluster):
    async with replica() as ours:
        file.write_text(ours.address)
        async with new_client(free_address(), Learned((), cluster).with_file(str(file))) as client:
            await client.connect()
            assert client.address == ours.address


@pytest.mark.parametrize("learned", [None, Learned((), "ours"), Learned((), "ours").with_file("/another")])
async def test_client_with_addresses_from_elsewhere_never_tries_the_file(file, learned):
    async with replica() as listed:
        file.write_text(listed.address)
        async with new_client(free_address(), learned) as client:
            with pytest.raises(NotConnected):
                await client.connect(5)
        assert listed.hellos == []


def test_pickle_names_the_address_file_in_a_form_that_earlier_releases_load(file, monkeypatch):
    file.write_text("n1:1")
    following, other = KnownReplicas(["n1:1"]), KnownReplicas(["n2:2"])
    following.add(Learned(("n3:3",), "ours"))
    pickled = pickle.dumps([following.learned, other.learned])
    assert [each.file for each in pickle.loads(pickled)] == [str(file), ""]  # noqa: S301
    monkeypatch.setattr(addresses, "Learned", collections.namedtuple("Learned", "addresses cluster"))
    loaded, _ = pickle.loads(pickled)  # noqa: S301
    assert (*loaded.addresses, loaded.cluster) == ("n3:3", "ours")


async def test_stalled_file_system_prevents_no_timeout_reconnection_or_error(file, monkeypatch):
    reads, ours = [], replica()
    ours.address = free_address()
    file.write_text(ours.address)

    def read_forever(function):
        reads.append(Future())
        reads[-1].set_running_or_notify_cancel()
        return reads[-1]

    monkeypatch.setattr(address_file_reader, "start_thread", read_forever)
    async with new_client() as client:
        with pytest.raises(NotConnected, match=r"Check the addresses in \S"):
            await client.connect(10)
        async with ours:
            await client.connect(10)
    assert len(reads) == 1
    async with rejecting() as listed:
        file.write_text(listed.address)
        async with new_client() as client:
            with pytest.raises(AuthenticationFailed):
                await client.connect(10)


async def test_idle_gateway_becomes_ready_after_a_move_and_serves(file):
    file.write_text(free_address())
    seeds = [address_from_environment()]
    gateway = TokenClients(lambda: KnownReplicas(seeds), Runtime(clock=LoopClock()), Capacity())
    async with contextlib.AsyncExitStack() as stack:
        stack.push_async_callback(gateway.close)
        for _ in range(2):
            assert await gateway.unready_reason() == "no replica accepts connections"
            async with replica() as moved:
                file.write_text(moved.address)
                await let_pass(2)
                assert await gateway.unready_reason() is None
            await let_pass(2)
        file.unlink()
        async with moved:
            assert (await gateway.authenticate("", "127.0.0.1")).replicas.seeds == tuple(seeds)


async def test_gateway_opens_no_address_file_on_its_loop_once_it_has_started(file, monkeypatch):
    async with replica() as ours:
        gateway = TokenClients(lambda: KnownReplicas([ours.address]), Runtime(clock=LoopClock()), Capacity())
        monkeypatch.setattr(addresses.AddressFile, "load", lambda file: pytest.fail("it may stall"))
        async with contextlib.AsyncExitStack() as stack:
            stack.push_async_callback(gateway.close)
            assert await gateway.unready_reason() is None
            await gateway.authenticate("", "127.0.0.1")


@pytest.mark.parametrize("arguments", [["--help"], ["status", "--help"], ["ls"]])
def test_help_and_missing_cluster_error_name_the_address_file(arguments, capsys, monkeypatch):
    monkeypatch.setattr("raftcoord.local.shared_cluster.find_cluster", lambda: None)
    run(arguments)
    assert "RAFTCOORD_ADDRESS_FILE" in "".join(capsys.readouterr())
