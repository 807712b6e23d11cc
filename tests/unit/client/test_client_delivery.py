"""Client calls against the real state machine, over a network that drops, delays and duplicates messages.

The client under test runs tasks that are cancelled at random, and a second, fault-free client feeds it. The
network keeps every request ever sent and may redeliver it on any connection. Responses reach the client only
on the currently attached connection. Finally the network heals, and nothing may be lost, duplicated, stuck or
leaked.
"""

import asyncio
import random
from collections import defaultdict
from collections.abc import Awaitable, Callable, Coroutine
from typing import Any

import pytest
from hypothesis import given, settings
from hypothesis import strategies as st

from raftcoord.client.session import send_queue
from raftcoord.client.session.state import ClientSession
from raftcoord.objects.lock import operations as locks
from raftcoord.objects.queue import operations as queues
from raftcoord.objects.semaphore import operations as semaphores
from raftcoord.objects.topic import operations as topics
from raftcoord.objects.variable import operations as variables
from raftcoord.protocol import sessions
from raftcoord.protocol.errors import ClientClosed, Code, RaftcoordError, SessionLost
from raftcoord.protocol.operation import Operation
from raftcoord.protocol.values import pack_value, unpack_value
from tests.support.hypothesis_profiles import examples
from tests.support.lossy_network import LOCK, QUEUE, SUM, TOPIC, Network

STEPS = 120
# Both kinds grant to one holder at a time.
HOLDS = (locks.Acquire([LOCK]), locks.Acquire([LOCK, SUM], 2), semaphores.Acquire(LOCK, 1))


class Player:
    """The tasks of the client under test, and the results that they received."""

    def __init__(self, network: Network) -> None:
        self.network = network
        self.tasks: list[asyncio.Task[None]] = []
        self.got: list[Any] = []
        self.claimed: set[Any] = set()
        self.put = 0
        self.sums: list[int] = []
        self.adds = 0
        self.fences: dict[type[Operation[Any]], list[int]] = defaultdict(list)
        self.nacks = 0

    async def _request(self, operation: Operation[Any]) -> Any:
        code, payload = await self.network.exchange.request(operation, None)
        assert code not in (Code.STALE, Code.SESSION_LOST), f"{operation} failed with {code}"
        return payload if code == Code.OK else None

    async def get(self) -> None:
        wait = self.network.dice.random() < 0.7
        count = self.network.dice.choice((1, 1, 2))
        items = await self._request(queues.Get(QUEUE, count, wait=wait))
        self.got += [unpack_value(blob) for blob in items or ()]

    async def claim(self) -> None:
        wait = self.network.dice.random() < 0.7
        claimed = await self._request(queues.Claim(QUEUE, wait=wait))
        if claimed is None:
            return
        fence, blob, deliveries = claimed
        assert deliveries <= self.nacks + 1, "a delivery that no caller received was counted"
        if self.network.dice.random() < 0.3:
            self.nacks += 1
            await self._request(queues.Nack(QUEUE, fence, 0))
        else:
            self.claimed.add(unpack_value(blob))
            self.got.append(unpack_value(blob))  # the ack reaches the store even if this task is cancelled
            await self._request(queues.Ack(QUEUE, fence))

    async def hold(self) -> None:
        acquire: Operation[Any] = self.network.dice.choice(HOLDS)
        granted = await self._request(acquire)
        self.fences[type(acquire)].append(granted[0] if isinstance(granted, list) else granted)
        await self._request(acquire.undo(0, granted))

    async def add(self) -> None:
        self.adds += 1
        blob, _ = await self._request(variables.Add(SUM, pack_value(1)))
        self.sums.append(unpack_value(blob))

    async def read(self) -> None:
        if self.network.dice.random() < 0.5:
            await self._request(variables.Get(SUM))
        else:
            status = self.network.machine.query(topics.Status(TOPIC))
            assert status is not None
            await self._request(topics.Read(TOPIC, status[1][1], 5))

    def feed_item(self) -> None:
        self.network.feed(queues.Put(QUEUE, [pack_value(self.put)], wait=False))
        self.put += 1

    def act(self) -> None:
        dice = self.network.dice
        chance = dice.random()
        if chance < 0.30:
            action: Callable[[], Awaitable[None]] = dice.choice(
                (self.get, self.claim, self.hold, self.hold, self.add, self.read)
            )
            self.tasks.append(asyncio.ensure_future(action()))
        elif chance < 0.45:
            self.feed_item()
        elif chance < 0.47:
            self.network.feed(topics.Publish(TOPIC, 9, 999, 0, [b"\x01"]))
        elif chance < 0.57 and self.tasks:
            dice.choice(self.tasks).cancel()


async def play(seed: int) -> None:
    dice = random.Random(seed)
    network = Network(dice)
    player = Player(network)
    for _ in range(STEPS):
        player.act()
        network.step()
        if dice.random() < 0.7:
            await asyncio.sleep(0)
    for task in player.tasks:  # cancel the remaining waiters, so that the run ends
        if dice.random() < 0.5:
            task.cancel()
    await network.heal()
    for task in player.tasks:
        task.cancel()
    outcomes = await asyncio.gather(*player.tasks, return_exceptions=True)
    await network.heal()
    for outcome in outcomes:
        assert outcome is None or isinstance(outcome, asyncio.CancelledError), repr(outcome)
    check(network, player)


def check(network: Network, player: Player) -> None:
    left = []
    while (result := network.feed(queues.Get(QUEUE, queues.ALL, wait=False)))[1]:
        left += [unpack_value(blob) for blob in result[1]]
    assert sorted(player.got + left) == list(range(player.put)), "items were lost or duplicated"
    for fences in player.fences.values():
        assert fences == sorted(set(fences)), "a grant was returned twice or out of order"
    for name in (LOCK, SUM):
        assert network.machine.query(locks.Status(name)) == (Code.OK, None), "a lock was leaked"
    leases = network.machine.query(semaphores.Status(LOCK))
    assert leases in ((Code.OK, [1, 0, 0]), (Code.OK, None)), f"a lease was leaked: {leases}"
    assert not network.machine._context.sessions[network.client].holds, "the session has a leaked hold"
    total = network.machine.query(variables.Get(SUM, wait=False))
    assert total is not None
    value = unpack_value(total[1][0]) if total[0] == Code.OK else 0
    assert len(set(player.sums)) == len(player.sums) <= value <= player.adds, "an add was duplicated or lost"
    # One more command acknowledges all earlier responses. Only its own response and the feeder's last one may
    # stay cached.
    network.exchange._start_internal(sessions.Confirm(), None)
    network.deliver(network.in_flight.popleft())
    counts = network.machine.counts()
    assert counts["waiters"] == 0
    assert counts["answers"] <= 2, f"responses are still cached: {counts}"


async def play_and_close(seed: int) -> None:
    """Close the client mid-run, while the network remains faulty for a while."""
    dice = random.Random(seed)
    network = Network(dice)
    player = Player(network)
    for step in range(STEPS):
        if step == STEPS // 2:  # more consumers than items, so that some are still waiting at the end
            player.tasks += [asyncio.ensure_future(player.get()) for _ in range(40)]
        player.act()
        network.step()
        await asyncio.sleep(0)
    network.is_closing = True
    closing = asyncio.ensure_future(network.exchange.close(3600.0, list))
    for _ in range(10 * STEPS):
        if closing.done():
            break
        if network.sent and isinstance(network.sent[-1].operation, sessions.CloseSession):  # too late
            player.feed_item()
        network.step()
        await asyncio.sleep(0)
    await network.heal()
    await closing
    network.exchange.replace_session(ClientSession(b"n" * 16, 10.0), SessionLost("it was closed"))
    for outcome in await asyncio.gather(*player.tasks, return_exceptions=True):
        expected = (asyncio.CancelledError, SessionLost, ClientClosed)
        assert outcome is None or isinstance(outcome, expected), repr(outcome)
    assert network.client not in network.machine._context.sessions, "the session was not ended"
    left = []
    while (result := network.feed(queues.Get(QUEUE, queues.ALL, wait=False)))[1]:
        left += [unpack_value(blob) for blob in result[1]]
    unsure = player.claimed  # an item whose claim was never acknowledged is redelivered
    assert set(player.got + left) == set(range(player.put)), "items were lost"
    assert sorted(set(player.got + left) - unsure) == sorted(
        number for number in player.got + left if number not in unsure
    ), "items were duplicated"


@pytest.mark.parametrize("scenario", [play, play_and_close])
@settings(max_examples=examples(150), deadline=None)
@given(seed=st.integers(0, 2**32 - 1))
def test_lossy_network_and_cancellation_lose_duplicate_and_leak_nothing(
    scenario: Callable[[int], Coroutine[Any, Any, None]], seed: int
) -> None:
    with pytest.MonkeyPatch.context() as patch:
        patch.setattr(send_queue, "BUSY_BACKOFF_INITIAL_S", 0.0)
        try:
            asyncio.run(scenario(seed))
        except (AssertionError, RaftcoordError, KeyError, IndexError) as error:
            raise AssertionError(f"seed={seed}: {error}") from error
