"""Replicas with manual bootstrap create a cluster only on request, and join without a `join` setting."""

from functools import partial

import pytest

from raftcoord.members.membership import replace_member
from raftcoord.protocol.errors import RequestImpossible
from tests.support.autojump_loop import let_pass, until
from tests.support.engine_cluster import Cluster, Member, cluster
from tests.support.loopback import free_addresses
from tests.support.membership_helpers import until_voter, until_voter_count
from tests.support.rejoin_helpers import restart_to_rejoin, settled, wipe_data_directory

MANUAL = {"manual_bootstrap": True, "found": False}


async def checked(member: Member) -> dict[str, str]:
    await until(lambda: not member.engine.check_bootstrap()[1])
    return member.engine.check_bootstrap()[0]


async def init(running: Cluster) -> None:
    members = await checked(running["a"])
    running["a"].engine.bootstrap(members)
    await running.write(b"first")
    running["a"].engine.bootstrap(members)  # a retry
    await running.agree()


@pytest.mark.parametrize("names", ["a", "abc"])
async def test_replicas_wait_for_init(names: str) -> None:
    async with cluster(names, **MANUAL) as running:
        await let_pass(1)
        assert "may still claim it" in running["a"].engine.check_bootstrap()[1]
        await let_pass(5)
        assert all("`raftcoord init`" in each.engine.status().missing[0] for each in running.running)
        await init(running)


async def test_refused_request_is_forgotten() -> None:
    async with cluster(**MANUAL) as running:
        members = await checked(running["a"])
        await running["c"].kill()
        await until(lambda: "is waiting for c (" in running["a"].engine.check_bootstrap()[1])
        with pytest.raises(RequestImpossible, match="have changed"):
            running["a"].engine.bootstrap(members)
        await running["c"].start()
        await let_pass(5)
        assert await checked(running["a"]) == members


async def test_init_after_two_lost_disks_advises_recover() -> None:
    async with cluster(**MANUAL) as running:
        await init(running)
        await running["b"].kill()
        for name in "ab":
            await wipe_data_directory(running[name])
        await let_pass(5)
        assert "`raftcoord recover`" in running["a"].engine.check_bootstrap()[1]
        assert running["c"].engine.check_bootstrap() == ({}, "already has data")


async def test_replacement_at_new_address_needs_approval_but_no_join() -> None:
    async with cluster(**MANUAL) as running:
        await init(running)
        await settled(running)
        await running["c"].kill()
        peers = {**running["c"].config.peers, "c": free_addresses(1)[0]}
        new = running.members["c"] = Member("c", peers, **MANUAL)
        await new.start()
        await let_pass(5)
        assert not new.user.failures
        assert f"member replace c --peer {new.address}" in str(new.engine.status().missing)
        await running.change(partial(replace_member, name="c", address=new.address))
        await restart_to_rejoin(new)
        await until_voter(new)
        await until_voter_count(running, 3)
        await running.agree()
