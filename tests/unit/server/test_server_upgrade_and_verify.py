"""Cluster version upgrades and corruption checks, on three replicas of mixed releases."""

import asyncio
import hashlib
from collections.abc import Generator
from hashlib import blake2b
from pathlib import Path
from types import SimpleNamespace
from typing import Any, ClassVar
from unittest import mock

import pytest
from msgspec.structs import replace

from raftcoord.machine import Machine
from raftcoord.machine.outcome import HashCheckStarted
from raftcoord.objects.kinds import KINDS
from raftcoord.objects.variable import operations as variable
from raftcoord.protocol.cluster import BeginCluster, RaiseVersion
from raftcoord.protocol.errors import Code
from raftcoord.protocol.operation import LeaderOperation
from raftcoord.protocol.tokens import SECRET_PRINCIPAL
from raftcoord.protocol.values import VERSION_MARKER
from raftcoord.protocol.versions import THIS_RELEASE, Release
from raftcoord.raft.interface import EngineStatus, PeerStatus
from raftcoord.raft.reports import RawReports
from raftcoord.runtime import Runtime
from raftcoord.server.auth.authenticator import Authenticator
from raftcoord.server.health.quarantine import check_not_diverged, record_divergence
from raftcoord.server.health.reports import Report
from raftcoord.server.leader import corruption_check
from raftcoord.server.leader.bootstrap import Bootstrapper
from raftcoord.server.proposals.batcher import Batcher
from raftcoord.server.replica import ReplicaServer
from raftcoord.storage.errors import FatalError
from raftcoord.storage.space_reserve import Reserve
from raftcoord.testing.world import scheduler
from raftcoord.testing.world.faulty_disk import FaultyDisk
from tests.support.autojump_loop import LoopClock, let_pass, until
from tests.support.server_harness import (
    NAME,
    VALUE,
    RawClient,
    leader_and_followers,
    leader_of,
    serving,
    serving_three,
    session_options,
)

FIRST = Release("0.1.0", THIS_RELEASE.first_releases[:1])
NEXT = Release("7.0.0", (*THIS_RELEASE.first_releases, "7.0.0"))
THIS = THIS_RELEASE.max_version


async def ask(server: ReplicaServer, request: str, *arguments: Any) -> Any:
    """Send an admin request, and return the response's code and payload."""
    return (await (await RawClient.observer(server)).ask([-1, request, *arguments]))[1:]


def drift(server: ReplicaServer) -> None:
    """Make a replica's state diverge in one value."""
    [table] = [kind.table for kind in server._machine._kinds if kind.tag == "variables"]
    table[NAME].value = b"\x07"


async def write(server: ReplicaServer, count: int = 1) -> None:
    client = await RawClient.with_session(server)
    for sequence in range(1, count + 1):
        answer = await client.ask([sequence, sequence - 1, variable.Set(NAME, VALUE)])
        assert answer[1] == Code.OK


# Cluster version.


class Newer(LeaderOperation[None], tag=9001):
    """An operation of the next release."""

    since: ClassVar[int] = NEXT.max_version


@pytest.mark.parametrize(("founders", "version"), [([NEXT] * 3, NEXT.max_version), ([NEXT, FIRST, NEXT], 1)])
async def test_new_cluster_uses_newest_version_common_to_initial_members(
    tmp_path: Path, founders: list[Release], version: int
) -> None:
    async with serving_three(tmp_path, founders) as servers:
        await write(leader_of(servers))  # clients never see a cluster without its version
        assert leader_of(servers)._machine.version == version


@pytest.mark.parametrize(("releases", "version"), [([NEXT] * 3, NEXT.max_version), ([NEXT, FIRST, FIRST], 1)])
async def test_bootstrap_waits_for_late_version_report(
    tmp_path: Path, releases: list[Release], version: int
) -> None:
    send = RawReports.send
    busy_until = LoopClock().now() + 8

    def send_late(reports: RawReports, leader: str | None, connected: Any) -> None:
        if LoopClock().now() >= busy_until:
            send(reports, leader, connected)

    with mock.patch.object(RawReports, "send", send_late):
        async with serving_three(tmp_path, releases) as servers:
            assert leader_of(servers)._machine.version == version
            await until(lambda: {server._machine.version for server in servers} == {version})


async def test_bootstrap_proceeds_without_version_report_after_timeout(tmp_path: Path) -> None:
    with mock.patch.object(RawReports, "send"):
        async with serving_three(tmp_path) as servers:
            assert leader_of(servers)._machine.version == THIS
            await write(leader_of(servers))


async def test_bootstrap_waits_only_briefly_for_disconnected_initial_member() -> None:
    peers = tuple(PeerStatus(name, "", name == "r2", id=name) for name in ("r2", "r3"))
    status = EngineStatus("r1", id="r1", peers=peers)
    reports = {"r2": Report(release="new", version=THIS)}
    parts: Any = {
        "engine": SimpleNamespace(status=lambda: status),
        "reports": SimpleNamespace(all=lambda: reports),
    }
    woken = asyncio.Event()
    beginning = Bootstrapper(
        **parts,
        machine=Machine(KINDS),
        batcher=mock.Mock(),
        operation=lambda: BeginCluster(7, 0),
        wake=woken.set,
    )
    assert beginning.operations() is None
    began = LoopClock().now()
    await woken.wait()
    assert RaiseVersion(THIS, THIS_RELEASE.first_releases[-1]) in (beginning.operations() or ())
    assert LoopClock().now() - began < 2


async def test_authenticated_hello_gets_busy_until_bootstrap_is_applied(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    def authenticate(authenticator: Any, connection: Any, options: Any) -> bool:
        connection.principal = SECRET_PRINCIPAL
        return True

    monkeypatch.setattr(Authenticator, "authenticate", authenticate)
    with mock.patch.object(Batcher, "propose"):  # as if the first entry were still being replicated
        async with serving(tmp_path, settled=False) as server:
            client = await RawClient.connect(server)
            assert (await client.hello("session", session_options(b"n" * 16)))[2] == Code.BUSY


async def test_upgrade_raises_cluster_version_supported_by_all_replicas(tmp_path: Path) -> None:
    async with serving_three(tmp_path) as servers:
        await write(leader_of(servers))
    async with serving_three(tmp_path, [NEXT] * 3) as servers:
        leader = leader_of(servers)
        [follower, _] = [server for server in servers if server is not leader]
        await until(lambda: follower._engine.leader_hint() is not None)
        assert await ask(follower, "upgrade", False) == [Code.NOT_LEADER, leader.config.listen]
        assert await ask(leader, "upgrade", True) == [Code.OK, {"before": THIS, "after": NEXT.max_version}]
        code, text = await leader.frontend.proposer.apply(Newer())
        assert code == Code.UPGRADE_NEEDED
        assert f"needs cluster version {NEXT.max_version}, but the cluster is at version {THIS}" in text
        assert "`raftcoord upgrade`" in text
        client = await RawClient.connect(leader)
        assert (await client.hello("session", session_options()))[3]["version"] == THIS
        assert await ask(leader, "upgrade", False) == [Code.OK, {"before": THIS, "after": NEXT.max_version}]
        assert await client.receive() == [0, Code.OK, {"version": NEXT.max_version}]
        assert await ask(leader, "upgrade", False) == [
            Code.OK,
            {"before": NEXT.max_version, "after": NEXT.max_version},
        ]
        await until(lambda: all(server._machine.version == NEXT.max_version for server in servers))
        status = follower.status()
        assert (status["cluster_version"], status["cluster_version_max"]) == (NEXT.max_version,) * 2


async def test_value_that_needs_a_later_cluster_version_is_not_logged(tmp_path: Path) -> None:
    async with serving(tmp_path) as server:
        client = await RawClient.with_session(server)
        current, later = (bytes([VERSION_MARKER, version]) + VALUE for version in (THIS, THIS + 1))
        assert (await client.ask([1, 0, variable.Set(NAME, current)]))[1] == Code.OK
        await until(lambda: server.frontend.batcher.is_at_rest)
        index = server.status()["commit_index"]
        _, code, text = await client.ask([2, 1, variable.Set(NAME, later)])
        assert (code, server.status()["commit_index"]) == (Code.UPGRADE_NEEDED, index)
        assert f"a value of this type needs cluster version {THIS + 1}" in text


@pytest.mark.parametrize("request_", [("upgrade", True), ("verify",)])
async def test_leadership_loss_during_upgrade_or_verify_returns_not_leader(
    tmp_path: Path, request_: tuple[Any, ...]
) -> None:
    """Replicas do not report to a former leader."""
    async with serving_three(tmp_path) as servers:
        leader = leader_of(servers)
        next_one, silent = (server._engine.status().id for server in servers if server is not leader)
        del leader._engine._reports.received[silent]
        with mock.patch.object(RawReports, "send"):
            asked = asyncio.create_task(ask(leader, *request_))
            await let_pass(0.5)
            assert await leader._engine.transfer_leadership(next_one)
            assert (await asked)[0] == Code.NOT_LEADER


async def test_upgrade_is_rejected_while_replica_runs_older_release(tmp_path: Path) -> None:
    async with serving_three(tmp_path, [NEXT, THIS_RELEASE, NEXT]) as servers:
        for check in (True, False):
            code, text = await ask(leader_of(servers), "upgrade", check)
            assert code == Code.REFUSED
            assert (
                f"r2 runs raftcoord {THIS_RELEASE.name}, which does not support version {NEXT.max_version}"
                in text
            )
        await until(lambda: {server._machine.version for server in servers} == {THIS})


async def test_upgrade_is_rejected_while_replica_is_down(tmp_path: Path) -> None:
    async with serving_three(tmp_path, [NEXT] * 3) as servers:
        down = next(server for server in servers if not server.frontend.is_serving)
        await down.stop()
        code, text = await ask(leader_of(servers), "upgrade", False)
        assert code == Code.REFUSED
        assert f"{down.config.name} did not report its release to the leader" in text
        assert f"`raftcoord member remove {down.config.name}`" in text
        assert (await ask(leader_of(servers), "member_remove", down.config.name, "1" * 16))[0] == Code.OK
        assert (await ask(leader_of(servers), "upgrade", False))[0] == Code.OK


# Corruption check.


async def test_verify_reports_identical_replicas(servers: list[ReplicaServer]) -> None:
    leader = leader_of(servers)
    await write(leader)
    follower = next(server for server in servers if server is not leader)
    await until(lambda: follower._engine.leader_hint() is not None)
    assert await ask(follower, "verify") == [Code.NOT_LEADER, leader.config.listen]
    for _ in range(2):
        code, found = await ask(leader, "verify")
        assert code == Code.OK
        names = ["r1", "r2", "r3"]
        assert found == {"majority": True, "same": names, "different": [], "skipped": [], "absent": []}
    assert leader.metrics.as_counters()["comparisons_same"] == 2
    await until(lambda: follower.metrics.comparisons["same"] == 2)


async def test_verify_includes_replica_that_is_still_connecting(servers: list[ReplicaServer]) -> None:
    leader = leader_of(servers)
    late = next(server for server in servers if server is not leader)
    await late.stop()
    comparing = asyncio.create_task(ask(leader, "verify"))
    await let_pass(2)
    again = ReplicaServer(late.config, Runtime(clock=LoopClock()))
    await again.start()
    code, found = await comparing
    assert (code, found["same"], found["absent"]) == (Code.OK, ["r1", "r2", "r3"], [])
    await again.stop(graceful=False)


@pytest.mark.parametrize("leads", [False, True])
async def test_verify_stops_diverged_replica_until_replaced(
    servers: list[ReplicaServer], leads: bool
) -> None:
    leader = leader_of(servers)
    await write(leader)
    await until(lambda: all(server._machine.counts()["variables"] for server in servers))
    [wrong] = [server for server in servers if (server is leader) == leads][:1]
    name = wrong.config.name
    drift(wrong)
    code, found = await ask(leader, "verify")
    if not leads:
        assert (code, found["different"], found["majority"]) == (Code.OK, [name], True)
    text = str(await wrong.wait_fatal())
    assert f"the state of {name} diverged" in text
    assert f"`raftcoord member replace {name} --peer {wrong.config.members[name]}`" in text
    await wrong.stop(graceful=False)
    with pytest.raises(FatalError, match=f"the state of {name} diverged"):
        await ReplicaServer(wrong.config, Runtime()).start()
    others = [server for server in servers if server is not wrong]
    await until(lambda: any(server.frontend.is_serving for server in others))
    await write(leader_of(others))
    assert all(server.fatal_error is None for server in others)
    # The remaining replicas report the mismatch, even when asked later.
    assert [dict(server.metrics.comparisons) for server in others] == [{"different": 1}] * 2
    found = (await ask(leader_of(others), "verify"))[1]
    assert (found["majority"], found["absent"], found["skipped"]) == (True, [name], [])


async def test_periodic_hash_check_finds_divergence_in_a_leaders_second_term(tmp_path: Path) -> None:
    async with serving_three(tmp_path, verify_every_s=5) as servers:
        first, (second, wrong) = await leader_and_followers(servers)
        await write(first)
        await until(lambda: wrong.metrics.comparisons["same"])
        for leader, successor in ((first, second), (second, first)):
            await until(lambda leader=leader: leader.frontend.is_serving)
            assert await leader._engine.transfer_leadership(successor.config.name)
        drift(wrong)
        await until(lambda: wrong.fatal_error)
        assert "diverged" in str(wrong.fatal_error)
        assert (first.fatal_error, second.fatal_error) == (None, None)


@pytest.mark.parametrize("has_diverged", [False, True])
async def test_late_hash_is_compared_only_with_the_digest_of_its_own_check(
    servers: list[ReplicaServer], monkeypatch: pytest.MonkeyPatch, has_diverged: bool
) -> None:
    leader, (slow, _) = await leader_and_followers(servers)
    assert len((await ask(leader, "verify"))[1]["same"]) == 3
    await write(leader)
    await until(lambda: slow._machine.counts()["variables"])
    if has_diverged:
        drift(slow)
    hasher, resume = slow.frontend.state_hasher, asyncio.Event()
    compute = hasher._hash

    async def compute_late(check: HashCheckStarted) -> None:
        await resume.wait()
        await compute(check)

    monkeypatch.setattr(hasher, "_hash", compute_late)
    monkeypatch.setattr(corruption_check, "DIGEST_TIMEOUT_S", 3)
    assert (await ask(leader, "verify"))[1]["skipped"] == [slow.config.name]
    await let_pass(2)
    assert slow.fatal_error is None
    resume.set()
    await let_pass(1)
    assert (slow.fatal_error is not None) == has_diverged


async def test_verify_without_hash_majority_stops_no_replica(servers: list[ReplicaServer]) -> None:
    leader = leader_of(servers)
    await write(leader)
    await until(lambda: all(server._machine.counts()["variables"] for server in servers))
    one, other = (server for server in servers if server is not leader)
    drift(one)
    await other.stop()
    code, found = await ask(leader, "verify")
    assert (code, found["majority"], found["absent"]) == (Code.OK, False, [other.config.name])
    assert sorted(found["same"] + found["different"]) == sorted([leader.config.name, one.config.name])
    await let_pass(1)
    assert all(server.fatal_error is None for server in servers)


@pytest.mark.usefixtures("virtual_wall_clock")
async def test_periodic_hash_check_runs_only_after_new_log_entries(tmp_path: Path) -> None:
    async with serving_three(tmp_path, verify_every_s=5) as servers:
        leader = leader_of(servers)
        for count in (1, 2):
            await write(leader)
            await let_pass(12)
            assert leader._machine.comparisons >= count
        compared = leader._machine.comparisons
        await until(lambda: not leader._machine.counts()["sessions"])
        await let_pass(12)
        compared = leader._machine.comparisons
        await let_pass(60)
        assert leader._machine.comparisons == compared


async def test_periodic_hash_check_is_skipped_in_single_replica_cluster(tmp_path: Path) -> None:
    async with serving(tmp_path, verify_every_s=1) as server:
        await write(server)
        await let_pass(5)
        assert server._machine.comparisons == 0
        assert (await ask(server, "verify"))[1]["same"] == ["r1"]


async def test_periodic_hash_check_starts_after_members_join(tmp_path: Path) -> None:
    async with serving(tmp_path, verify_every_s=1) as server:
        await write(server)
        status = server._engine.status
        others = tuple(PeerStatus(name, "", True, id=name) for name in ("r2", "r3"))
        server._engine.status = lambda: replace(status(), peers=others)
        await let_pass(10)
        assert server.metrics.comparisons["too_few"]  # the fake peers never report


async def test_shutdown_aborts_running_hash_check(server: ReplicaServer) -> None:
    aborted = []

    def slices() -> Generator[bytes]:
        """Simulate a state so large that hashing never finishes."""
        try:
            while True:
                yield b"a part"
        finally:
            aborted.append(True)

    server.frontend.state_hasher.handle([HashCheckStarted(1, slices())])
    await let_pass(0.01)
    assert server.frontend.state_hasher in server.frontend.at_work()
    await server.stop()
    assert not server.frontend.at_work()
    assert aborted


async def test_replica_writing_snapshot_skips_hash_check(servers: list[ReplicaServer]) -> None:
    leader = leader_of(servers)
    await write(leader)
    busy = next(server for server in servers if server is not leader)
    await until(lambda: len(leader.frontend.reports.all()) == 3)
    writing = busy._machine.begin_snapshot()
    found = (await ask(leader, "verify"))[1]
    assert (found["majority"], found["skipped"]) == (True, [busy.config.name])
    writing.close()
    assert not (await ask(leader, "verify"))[1]["skipped"]
    assert busy.fatal_error is None


def blake2b_in_fips_mode(*arguments: Any, usedforsecurity: bool = True, **options: Any) -> Any:
    if usedforsecurity:
        raise ValueError("[digital envelope routines] unsupported")
    return blake2b(*arguments, **options)


def blake2b_of_openssl(data: bytes = b"", *, usedforsecurity: bool = True) -> Any:
    """Some FIPS builds have only OpenSSL's BLAKE2b, which takes no `digest_size`."""
    return blake2b_in_fips_mode(data, usedforsecurity=usedforsecurity)


async def test_verify_works_in_fips_mode(
    servers: list[ReplicaServer], monkeypatch: pytest.MonkeyPatch
) -> None:
    leader, _ = await leader_and_followers(servers)
    limited = iter([blake2b_in_fips_mode])  # for one replica, whose digest must equal the others'
    monkeypatch.setattr(hashlib, "blake2b", lambda **options: next(limited, blake2b)(**options))
    assert len((await ask(leader, "verify"))[1]["same"]) == 3


@pytest.mark.parametrize("unusable", [blake2b_of_openssl, mock.Mock(side_effect=ValueError), None])
async def test_replicas_without_blake2b_skip_each_check_and_warn_once(
    servers: list[ReplicaServer], monkeypatch: pytest.MonkeyPatch, caplog: Any, unusable: Any
) -> None:
    leader, _ = await leader_and_followers(servers)
    with monkeypatch.context() as patch:
        patch.delattr(hashlib, "blake2b")
        if unusable is not None:
            patch.setattr(hashlib, "blake2b", unusable, raising=False)
        for _ in range(2):
            found = (await ask(leader, "verify"))[1]
            assert (found["majority"], len(found["skipped"])) == (False, 3)
    warnings = [record.getMessage() for record in caplog.records if record.levelname != "INFO"]
    assert [text.split()[0] for text in warnings if "BLAKE2b" in text] == ["comparison_skipped"] * 3
    assert "unexpected_error" not in caplog.text
    assert len((await ask(leader, "verify"))[1]["same"]) == 3  # no state was left frozen


@pytest.mark.parametrize("build", [blake2b_in_fips_mode, blake2b_of_openssl])
def test_simulation_hashes_its_runs_in_fips_mode(monkeypatch: pytest.MonkeyPatch, build: Any) -> None:
    usual, fips = scheduler.Scheduler(), scheduler.Scheduler()
    usual.mix_bytes(b"frame")
    monkeypatch.setattr(scheduler, "blake2b", build)
    fips.mix_bytes(b"frame")
    assert fips.hash == usual.hash


def test_divergence_marker_is_written_on_full_disk(tmp_path: Path) -> None:
    disk, path = FaultyDisk(), str(tmp_path)
    disk.make_directory(path)
    Reserve(disk, f"{path}/journal.reserve").allocate(2**20)
    disk.capacity_bytes = 2**20
    record_divergence(disk, path, "r3", "h3:1", 7)
    with pytest.raises(FatalError, match="the state of r3 diverged"):
        check_not_diverged(disk, path, "r3", "h3:1")


def test_unwritable_divergence_marker_warns_against_restart(tmp_path: Path) -> None:
    disk = FaultyDisk()
    disk.make_directory(str(tmp_path))
    disk.fail_with(5, after=0)
    assert "Do not restart it" in str(record_divergence(disk, str(tmp_path), "r3", "h3:1", 7))
