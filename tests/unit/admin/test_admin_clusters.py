"""Admin commands never act on two clusters at once, even if a restored copy reuses an original address."""

import asyncio
from collections.abc import AsyncIterator
from contextlib import asynccontextmanager
from pathlib import Path
from unittest import mock

import pytest

from raftcoord import Admin, NotConnected
from raftcoord.admin.clusters import find_leader, group_by_cluster
from raftcoord.backup.restore import restore
from raftcoord.cli.app import run as run_command
from raftcoord.members.admission import Admission
from raftcoord.protocol.errors import RequestImpossible
from raftcoord.runtime import Runtime
from raftcoord.server.replica import ReplicaServer
from tests.support.autojump_loop import LoopClock, until
from tests.support.server_harness import make_config, serving_three

pytestmark = pytest.mark.slow


@asynccontextmanager
async def original_and_copy(directory: Path) -> AsyncIterator[tuple[list[ReplicaServer], ReplicaServer]]:
    """Yield the two surviving replicas of a cluster, and a restored copy at r1's client address."""
    async with serving_three(directory / "original") as servers:
        address = ",".join(server.config.listen for server in servers)
        await asyncio.to_thread(Admin(address).backup, directory / "store.backup")
        retired = servers.pop(0)
        await retired.stop()
        config = make_config(
            directory / "copy", listen=retired.config.listen, peers=dict(retired.config.peers)
        )
        config.peers.clear()
        config.peers["r1"] = retired.config.members["r1"]
        await asyncio.to_thread(restore, str(directory / "store.backup"), config.data_dir, "r1")
        copy = ReplicaServer(config, Runtime(clock=LoopClock()))
        # Without this patch, the split-brain guard would find the original replicas and refuse to start.
        with mock.patch.object(Admission, "record_if_rival"):
            await copy.start()
        try:
            await until(lambda: copy.frontend.is_serving and any(one.frontend.is_serving for one in servers))
            yield servers, copy
        finally:
            await copy.stop(graceful=False)


def address_of(*servers: ReplicaServer) -> str:
    return ",".join(server.config.listen for server in servers)


async def test_admin_commands_reject_addresses_of_two_clusters(
    tmp_path: Path, capsys: pytest.CaptureFixture[str], refused_address: str
) -> None:
    async with original_and_copy(tmp_path) as (servers, copy):
        everyone = address_of(copy, *servers)
        before = [server.engine_status().last_index for server in (copy, *servers)]
        for arguments in (
            ["verify"],
            ["upgrade"],
            ["member", "list"],
            ["member", "add", "r4", "--peer", refused_address],
            ["member", "remove", "r2"],
            ["member", "lead", "r2"],
            ["status"],
        ):
            code = await asyncio.to_thread(run_command, ["--address", everyone, *arguments])
            out, error = capsys.readouterr()
            text = out if arguments == ["status"] else error
            assert (code, "lead to different clusters: " in text) == (1, True), arguments
            for cluster, names in (([copy], "r1"), (servers, "r1, r2, r3")):
                assert f"{', '.join(one.config.listen for one in cluster)} to " in text
                assert f"(initial members: {names})" in text
        assert before == [server.engine_status().last_index for server in (copy, *servers)]


async def test_status_of_two_clusters_lists_the_addresses_in_neither(
    tmp_path: Path, capsys: pytest.CaptureFixture[str], refused_address: str
) -> None:
    waiting = make_config(tmp_path / "waiting", bootstrap="manual", found=False)
    newcomer = ReplicaServer(waiting, Runtime(clock=LoopClock()))
    async with original_and_copy(tmp_path) as (servers, copy):
        await newcomer.start()
        try:
            address = f"{address_of(copy, *servers, newcomer)},{refused_address}"
            assert await asyncio.to_thread(run_command, ["--address", address, "status"]) == 1
        finally:
            await newcomer.stop(graceful=False)
    shown = capsys.readouterr().out
    assert f"not in a cluster: {waiting.listen}\n" in shown
    assert f"unreachable: {refused_address}" in shown


async def test_admin_does_not_mistake_restored_copy_for_member_at_same_address(tmp_path: Path) -> None:
    async with original_and_copy(tmp_path) as (servers, copy):
        for server in servers:
            admin = Admin(server.config.listen)
            answers = await asyncio.to_thread(admin.statuses)
            assert answers.keys() == {one.config.listen for one in (copy, *servers)}
            assert "a replica of another cluster" in str(answers[copy.config.listen])
            found = await asyncio.to_thread(admin.verify)
            assert (found.same, found.absent) == (("r2", "r3"), ("r1",))
        found = await asyncio.to_thread(Admin(copy.config.listen).verify)
        assert (found.same, found.absent) == (("r1",), ())
        address, answer = await asyncio.to_thread(Admin(copy.config.listen).find_leader, "upgrade", True)
        assert (address, answer.keys()) == (copy.config.listen, {"before", "after"})


async def test_status_grouping_separates_clusters_by_initial_members(tmp_path: Path) -> None:
    async with original_and_copy(tmp_path) as (servers, copy):
        statuses = {one.config.listen: one.status() for one in (copy, *servers)}
        found = [set(cluster.statuses) for cluster in group_by_cluster(statuses)]
        assert found == [{copy.config.listen}, {one.config.listen for one in servers}]


async def test_status_grouping_omits_unbootstrapped_replica(tmp_path: Path) -> None:
    async with serving_three(tmp_path) as servers:
        newcomer = {**servers[0].status(), "formed": False, "founders": {}}
        statuses = {"a:1": newcomer, "b:1": servers[1].status()}
        assert [list(cluster.statuses) for cluster in group_by_cluster(statuses)] == [["b:1"]]
        assert group_by_cluster({"a:1": newcomer}) == []


async def test_admin_api_raises_request_impossible_for_two_clusters(tmp_path: Path) -> None:
    async with original_and_copy(tmp_path) as (servers, copy):
        admin = Admin(address_of(copy, *servers))
        for request in (admin.members, admin.verify, admin.transfer_leadership, admin.upgrade):
            with pytest.raises(RequestImpossible, match="Pass only the addresses of the intended cluster"):
                await asyncio.to_thread(request)
        with pytest.raises(RequestImpossible, match="lead to different clusters"):
            await asyncio.to_thread(admin.backup, tmp_path / "new.backup")
        assert not (tmp_path / "new.backup").exists()


async def test_auth_refusal_report_requires_every_replica_to_respond(tmp_path: Path) -> None:
    async with serving_three(tmp_path, secret="s" * 32) as servers:
        admin = Admin(address_of(*servers), secret="s" * 32)
        assert await asyncio.to_thread(admin.refusals) == []
        await servers[2].stop()
        with pytest.raises(NotConnected):
            await asyncio.to_thread(admin.refusals)


def test_find_leader_picks_leader_of_newest_term() -> None:
    deposed, newest = ({"role": "leader", "ready": True, "term": term} for term in (3, 4))
    assert find_leader({"h1:1": deposed, "h2:1": newest}) == "h2:1"
    assert find_leader({"h1:1": deposed, "h2:1": {**newest, "role": "follower"}}) is None
