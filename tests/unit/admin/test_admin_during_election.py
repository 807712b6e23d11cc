"""An admin request outlasts a leader election."""

import asyncio

from raftcoord import Admin
from raftcoord.admin.discovery import Discovery
from raftcoord.raft.elections import Elections
from tests.support.autojump_loop import until
from tests.support.server_harness import leader_and_followers, serving_three


async def test_request_is_retried_while_no_replica_knows_a_leader(tmp_path, monkeypatch):
    send, may_campaign, asked = Discovery._send_request, Elections.may_campaign, []

    def counted(discovery, address, *arguments):
        asked.append(address)
        return send(discovery, address, *arguments)

    async with serving_three(tmp_path) as servers:
        leader, followers = await leader_and_followers(servers)
        monkeypatch.setattr(Discovery, "_send_request", counted)
        monkeypatch.setattr(Elections, "may_campaign", lambda *each: len(asked) > 2 and may_campaign(*each))
        await leader.stop(graceful=False)
        await until(lambda: not any(each.engine_status().leader for each in followers))
        addresses = [each.config.listen for each in followers]
        reached = await asyncio.to_thread(Admin(",".join(addresses)).reach_leader, "quota_list", timeout=120)
        reached.connection.close()
    assert sorted(asked[:2]) == sorted(addresses)
