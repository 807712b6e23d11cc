"""How quickly a replica is reconnected after downtime."""

import pytest

from tests.support.autojump_loop import jumping_loop, let_pass, until
from tests.support.engine_cluster import cluster
from tests.support.loopback import free_addresses

CONNECTING_S = 0.05


@pytest.mark.parametrize("away_s", [0.1, 0.2, 0.3, 0.4])
async def test_redial_backoff_is_proportional_to_peer_downtime(away_s: float) -> None:
    """After all replicas were killed, each loads its data and becomes ready at a different time."""
    async with cluster("ab") as two:
        await two.write(b"value")
        dialling, dialled = two["a"], two["b"]
        for _ in range(5):
            await dialled.kill()
            await until(lambda: not dialling.engine._replication.connected)
            await let_pass(away_s)
            await dialled.start()
            began = jumping_loop().time()
            await until(lambda: dialling.engine._replication.connected)
            assert jumping_loop().time() - began < 0.6 * away_s + CONNECTING_S


async def test_dial_error_for_moved_member_names_new_address() -> None:
    async with cluster() as three:
        moved, (before, now) = three["c"], (three["c"].address, free_addresses(1)[0])
        await moved.kill()
        moved.move(now, a=three["a"].address, b=three["b"].address)
        await moved.start()
        await three.write(b"value")
        await until(lambda: "c" in three["a"].engine._replication.connected)
        await moved.kill()
        for _ in range(20):
            await let_pass(0.3)
            problem = three["a"].engine._transport.last_error("c") or ""
            assert before not in problem
        assert now in problem
