"""A replica that is listed in `peers` with a cluster's members joins once an operator has added it.

All replicas can therefore share one configuration, even after the cluster has grown.
"""

from functools import partial

import msgspec
import pytest

from raftcoord.members.membership import remove_member
from tests.support.autojump_loop import let_pass, until
from tests.support.engine_cluster import Cluster, Member, cluster
from tests.support.loopback import free_addresses
from tests.support.membership_helpers import add, until_voter, until_voter_count
from tests.support.rejoin_helpers import restart_to_rejoin, settled, wipe_data_directory


async def listed(running: Cluster, name: str, **options: object) -> Member:
    """Start a replica whose `peers` lists all members and itself, without a `join` setting."""
    peers = {each.name: each.address for each in running.members.values()}
    newcomer = Member(name, {**peers, name: free_addresses(1)[0]}, **options)
    running.members[name] = newcomer
    await newcomer.start()
    return newcomer


@pytest.mark.parametrize("heal", [True, False])
async def test_replica_listed_in_peers_joins_after_member_add(running: Cluster, heal: bool) -> None:
    await running.write(b"before")
    newcomer = await listed(running, "d", heal=heal)
    command = f"raftcoord member add d --peer {newcomer.address}"
    await until(lambda: any(command in text for text in newcomer.engine.status().missing))
    assert not newcomer.user.failures
    await running.change(add("d", newcomer))
    await restart_to_rejoin(newcomer)
    await until_voter(newcomer)
    await until_voter_count(running, 4)
    await running.agree()
    await newcomer.kill()
    await newcomer.start()  # with the same configuration
    await until_voter(newcomer)


async def test_replica_listed_in_peers_waits_without_member_add(running: Cluster) -> None:
    newcomer = await listed(running, "d")
    await let_pass(30)
    assert not newcomer.user.failures
    assert not newcomer.engine.status().formed
    await running.change(add("e", newcomer))  # the request is for a different replica
    await let_pass(30)
    assert not newcomer.user.failures
    assert f"member add d --peer {newcomer.address}" in str(newcomer.engine.status().missing)


async def test_removed_initial_member_rejoins_with_empty_data_directory() -> None:
    async with cluster("abcd") as running:
        await running.write(b"before")
        gone = running["d"]
        await running.change(partial(remove_member, name="d"))
        await until(lambda: bool(gone.user.failures))
        await wipe_data_directory(gone)
        await until(lambda: any("raftcoord member add d" in each for each in gone.engine.status().missing))
        await running.change(add("d", gone))
        await restart_to_rejoin(gone)
        await until_voter(gone)
        await until_voter_count(running, 4)
        await running.agree()


async def test_replica_listed_in_peers_joins_after_all_initial_members_were_replaced(
    running: Cluster,
) -> None:
    """All initial members were replaced, so no member has an id that the new replica's configuration
    implies.
    """
    await settled(running)
    for name in "abc":
        lost = running[name]
        lost.config = msgspec.structs.replace(lost.config, heal_pause_s=0.0)
        await wipe_data_directory(lost)
        await restart_to_rejoin(lost)
        await until_voter(lost)
        await until_voter_count(running, 3)
        await settled(running)
    newcomer = await listed(running, "d")
    await until(lambda: any("raftcoord member add d" in each for each in newcomer.engine.status().missing))
    await running.change(add("d", newcomer))
    await restart_to_rejoin(newcomer)
    await until_voter(newcomer)
