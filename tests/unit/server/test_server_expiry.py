"""The leader expires objects on time, even when the cluster is idle."""

import random
from typing import Any
from unittest import mock

import msgspec
import pytest

from raftcoord.machine import machine
from raftcoord.objects.variable import operations as variable
from raftcoord.protocol.errors import Code
from raftcoord.server.leader.object_expiry import RETRY_S, STAMP_EVERY_S, ObjectExpirer
from raftcoord.server.metrics import Metrics
from raftcoord.server.proposals.batcher import Batch, Batcher
from raftcoord.server.replica import ReplicaServer
from tests.support.autojump_loop import LoopClock, jumping_loop, let_pass, until
from tests.support.manual_world import SimClock
from tests.support.server_harness import NAME, VALUE, RawClient, leader_of

SEED = 20_240_601
TICK_S = 0.001  # cluster time has a resolution of one millisecond


async def test_variable_ttl_expiry_notifies_watcher_on_time(server: ReplicaServer) -> None:
    client = await RawClient.with_session(server, ttl_ms=60_000)
    started = jumping_loop().time()
    _, code, revision = await client.ask([1, 0, variable.Set(NAME, VALUE, 5000)])
    assert code == Code.OK
    assert await client.ask([2, 0, variable.Watch(NAME, revision)]) == [2, Code.WAITING, None]
    assert await client.receive() == [2, Code.OK, [None, 0]]
    assert 5.0 - TICK_S <= jumping_loop().time() - started < 5.5


async def test_leader_change_extends_ttl_by_only_seconds(
    servers: list[ReplicaServer],
) -> None:
    leader = leader_of(servers)
    client = await RawClient.with_session(leader, ttl_ms=3_600_000)
    await client.ask([1, 0, variable.Set(NAME, VALUE, 100_000)])
    started = jumping_loop().time()
    for _ in range(9):  # keep the session alive without writing to the log
        await let_pass(10)
        await client.ask([-1, "keep_alive"])
    await leader.stop(graceful=True)
    others = [server for server in servers if server is not leader]
    await until(lambda: [server.counts()["variables"] for server in others] == [0, 0])
    assert 100 <= jumping_loop().time() - started < 100 + STAMP_EVERY_S + 5


async def test_leader_logs_periodic_timestamps_while_deadline_is_pending() -> None:
    batcher = FakeBatcher()
    deadline = batcher.now_ms() + 22_500
    machine_now = [batcher.now_ms()]
    clock = ObjectExpirer(
        batcher=batcher, next_deadline_ms=lambda: deadline, machine_now_ms=lambda: machine_now[0]
    )
    clock.promote()
    started = machine_now[0]
    await let_pass(3)
    machine_now[0] = batcher.now_ms()  # any batch of commands advances cluster time
    await let_pass(4.8)
    assert batcher.proposed_at == []
    await let_pass(0.4)
    assert len(batcher.proposed_at) == 1
    machine_now[0] = batcher.now_ms()
    await let_pass(STAMP_EVERY_S - 0.2)
    assert len(batcher.proposed_at) == 1
    await let_pass(0.2 + 2.5 * RETRY_S)  # as if the proposal had been refused
    assert len(batcher.proposed_at) == 4
    machine_now[0] = started + 22_000
    await let_pass((deadline - batcher.now_ms()) / 1000 + 0.1)
    assert len(batcher.proposed_at) == 5
    assert 0 <= batcher.proposed_at[-1] - deadline < 100, (
        "expiry must be on time, however recent the last proposal"
    )
    clock.demote()


async def test_expiry_backlog_continues_without_retry_delay(
    server: ReplicaServer, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(machine, "EXPIRIES_PER_BATCH_MAX", 1)
    client = await RawClient.with_session(server, ttl_ms=60_000)
    for sequence in range(1, 6):
        client.send([sequence, 0, variable.Set(b"%d" % sequence, VALUE, 5000)])
    for _ in range(5):
        await client.receive()
    started = jumping_loop().time()
    await until(lambda: server.counts()["variables"] == 0)
    assert jumping_loop().time() - started < 5.0 + RETRY_S


class FakeBatcher(Batcher):
    """Records proposals, and uses the event loop's time as cluster time."""

    def __init__(self) -> None:
        self.proposed_at: list[int] = []

    def now_ms(self) -> int:
        return int(LoopClock().now() * 1000)

    def submit_time(self) -> None:
        self.proposed_at.append(self.now_ms())


@pytest.mark.parametrize("delay_ms", [-500, 0, 1, 1500, 40_000])
async def test_expiry_is_proposed_at_deadline_and_retried_until_applied(delay_ms: int) -> None:
    batcher = FakeBatcher()
    start_ms = batcher.now_ms()
    deadline: list[int | None] = [start_ms + delay_ms]
    clock = ObjectExpirer(
        batcher=batcher, next_deadline_ms=lambda: deadline[0], machine_now_ms=lambda: start_ms - 1000
    )
    clock.poll()
    await let_pass(max(delay_ms, 0) / 1000 + 0.5)
    assert batcher.proposed_at == []  # not the leader
    deadline[0] = start_ms = batcher.now_ms() + delay_ms
    clock.promote()
    for _ in range(3):
        clock.poll()
    await let_pass(max(delay_ms, 0) / 1000 + 0.5)
    assert len(batcher.proposed_at) == 1
    assert 0 <= batcher.proposed_at[0] - start_ms < 500 - min(delay_ms, 0)
    clock.poll()
    await let_pass(2.2 * RETRY_S)
    assert len(batcher.proposed_at) == 3
    deadline[0] = None
    clock.poll()
    await let_pass(5 * RETRY_S)
    assert len(batcher.proposed_at) == 3
    deadline[0] = batcher.now_ms() + 1000
    clock.poll()
    clock.demote()
    await let_pass(5)
    assert len(batcher.proposed_at) == 3


class Log:
    """A fake log that immediately applies the entries of any leader."""

    busy_s = 0.0

    def __init__(self) -> None:
        self.times_ms: list[int] = []

    def propose(self, parts: list[bytes], token: Any) -> bool:
        self.times_ms.append(msgspec.msgpack.decode(b"".join(parts))[0])
        return True


def test_cluster_time_advances_continuously_across_leaders() -> None:
    """Cluster time is the sum of all leaders' time in office, regardless of their clocks' offsets."""
    rng, led_ms = random.Random(SEED), 0
    log: Any = Log()  # implements just enough of the engine
    state = mock.Mock(version=1, waiter_count=0)
    clocks = [SimClock() for _ in range(3)]
    for number, clock in enumerate(clocks):
        clock.time_s = 1000.0**number
    replicas = [
        Batcher(
            engine=log,
            machine=state,
            clock=clock,
            metrics=Metrics(),
            wake=lambda: None,
            pending_bytes_max=1000,
        )
        for clock in clocks
    ]
    for _ in range(50):
        leader = rng.choice(replicas)
        state.now_ms = log.times_ms[-1] if log.times_ms else 0
        leader.promote()
        for _ in range(rng.randint(1, 3)):
            step_ms = 125 * rng.randrange(100)
            led_ms += step_ms
            for clock in clocks:
                clock.time_s += step_ms / 1000
            leader.submit_time()
            leader.propose()
            assert log.times_ms[-1] == led_ms
            leader.deliver_results(Batch(), [])
        leader.demote()
