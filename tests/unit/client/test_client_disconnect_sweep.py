"""Breaks the connection at each message of a short call, after which the client stays idle.

Uses the network of `test_client_delivery.py`, without random faults.
"""

import asyncio
import random
from collections.abc import Callable
from typing import Any

import pytest

from raftcoord.objects.queue import operations as queues
from raftcoord.objects.variable import operations as variables
from raftcoord.protocol.errors import Code
from raftcoord.protocol.operation import WriteOperation
from raftcoord.protocol.sessions import Confirm, ExpireSessions
from raftcoord.protocol.values import pack_value
from tests.support.lossy_network import QUEUE, SUM, Network
from tests.support.machine_harness import by_leader, entry

CALLS = 2  # state left by the first call must not affect the second


BEFORE, MEANWHILE, LATER = "before it is asked for", "while the connection is broken", "when it is awaited"
# The request, the operation that satisfies it, and the cleanup before the next call.
CASES: dict[str, tuple[WriteOperation[Any], WriteOperation[Any], WriteOperation[Any] | None]] = {
    "item": (queues.Get(QUEUE, 1, wait=True), queues.Put(QUEUE, [pack_value("item")], wait=False), None),
    "value": (variables.Get(SUM, wait=True), variables.Set(SUM, pack_value(1)), variables.Delete(SUM)),
}


class Line:
    """Delivers messages one at a time, and breaks the connection at message `breaks_at` of each call.

    Args:
        arrives: whether that message is still delivered.
        on_break: called before the client reconnects.
    """

    def __init__(self, *, breaks_at: int, arrives: bool, on_break: Callable[[], object]) -> None:
        dice = random.Random(0)
        dice.random = lambda: 1.0  # type: ignore[method-assign]
        self.network = Network(dice)
        self._breaks_at, self._arrives, self._on_break = breaks_at, arrives, on_break
        self.moved = 0
        self.connect()

    def connect(self) -> None:
        self.network.connect()
        self.network.wire.drain()

    def move(self) -> bool:
        """Deliver or drop the next message. Return False if there is none."""
        network = self.network
        if not (network.in_flight or network.answers):
            return False
        self.moved += 1
        is_broken = self.moved == self._breaks_at
        if not is_broken or self._arrives:
            if network.in_flight:
                network.deliver(network.in_flight.popleft())
            else:
                network.answer_one()
        if is_broken:
            network.disconnect()
            self._on_break()
            self.connect()
        return True

    async def rest(self) -> None:
        """Run until no message is in flight."""
        quiet = 0
        while quiet < 3:  # iterations in which the client may send more
            await asyncio.sleep(0)
            quiet = 0 if self.move() else quiet + 1


@pytest.mark.parametrize("arrives", [False, True])
@pytest.mark.parametrize("when", [BEFORE, MEANWHILE, LATER])
@pytest.mark.parametrize("what", CASES)
def test_idle_client_leaks_nothing_after_disconnect_at_any_message(
    what: str, when: str, arrives: bool
) -> None:
    ask, bring, clear = CASES[what]

    async def play(breaks_at: int) -> bool:
        """Return whether a call has enough messages to reach `breaks_at`."""
        is_there = False

        def come() -> None:
            nonlocal is_there
            if not is_there:
                is_there = True
                network.feed(bring)

        line = Line(
            breaks_at=breaks_at, arrives=arrives, on_break=come if when == MEANWHILE else lambda: None
        )
        network, machine = line.network, line.network.machine
        for _ in range(CALLS):
            line.moved, is_there = 0, False
            if when == BEFORE:
                come()
            asking = asyncio.ensure_future(network.exchange.request(ask, None))
            await line.rest()
            come()
            await line.rest()
            assert asking.done()
            assert (await asking)[0] == Code.OK
            await line.rest()
            if clear is not None:
                network.feed(clear)
        assert not machine._context.sessions[network.client].holds, "an item is still on loan"
        network.exchange._start_internal(Confirm(), None)
        await line.rest()
        # the last response of each session
        assert machine.counts()["answers"] <= 2, "the replicas keep cached responses indefinitely"
        machine.apply_entry(entry(0, by_leader(ExpireSessions([network.client]))))
        assert machine.query(queues.Size(QUEUE)) in ((Code.OK, 0), None), "an item was requeued"
        return line.moved >= breaks_at

    breaks_at = 1
    while asyncio.run(play(breaks_at)):
        breaks_at += 1
    assert breaks_at > 2
