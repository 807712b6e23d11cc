"""Model and workload for the `unused_ttl` of topics, semaphores, events and latches.

Only the scenario `unused_objects` makes these calls. The model checks when each object is deleted.
"""

import asyncio
import contextlib
from collections.abc import Iterable
from typing import Any, Final

from raftcoord import aio
from raftcoord.objects.event import operations as event
from raftcoord.objects.latch import operations as latch
from raftcoord.objects.semaphore import operations as semaphore
from raftcoord.objects.topic import operations as topic
from raftcoord.objects.topic.handle import TopicDeleted
from raftcoord.protocol.operation import SEQUENCE_MAX, Operation
from simulator.caller import Caller, step_timeout_s
from simulator.kind import Call, Kind
from simulator.kinds.semaphore import Semaphores
from simulator.model.store import Model, ObjectKey, ObjectKind, object_key_of
from simulator.scenarios.scenario import Step

# Model.

_WRITES: Final = (event.Set, latch.CountDown, semaphore.Acquire, topic.Publish)
_DELETES: Final = {
    "event": event.Clear,
    "latch": latch.Delete,
    "semaphore": semaphore.Close,
    "topic": topic.Delete,
}


class IdleTimers(ObjectKind):
    """Model of idle timers: the TTL of each object that has one, and since when the object has been idle."""

    prefix = tag = "unused"
    has_objects = False

    def __init__(self, store: Model) -> None:
        super().__init__(store)
        self.ttls_ms: dict[ObjectKey, int] = {}
        self.idle_since_ms: dict[ObjectKey, int] = {}

    def names(self) -> Iterable[bytes]:
        return ()

    def on_written(self, operation: Operation[Any]) -> None:
        if isinstance(operation, _WRITES):
            key = object_key_of(operation)
            self.ttls_ms[key] = getattr(operation, "unused_ttl_ms", self.ttls_ms.get(key, 0))
            self.idle_since_ms.pop(key, None)
        self.prune()  # a transaction can delete an object and create it again

    def prune(self) -> None:
        for key, ttl_ms in list(self.ttls_ms.items()):
            if self.store.state(key) is None or not ttl_ms:
                del self.ttls_ms[key]
                self.idle_since_ms.pop(key, None)
            elif self._is_in_use(*key):
                self.idle_since_ms.pop(key, None)
            else:
                self.idle_since_ms.setdefault(key, self.store.now_ms)

    def _is_in_use(self, kind: str, name: bytes) -> bool:
        model = self.store.kinds[kind]
        if isinstance(model, Semaphores) and (model.table[name].leases or model.table[name].is_configured):
            return True
        return bool(model.wait_queue(name))

    def deadlines(self) -> Iterable[tuple[int, int, bytes]]:
        for (kind, name), since_ms in self.idle_since_ms.items():
            yield since_ms + self.ttls_ms[kind, name], SEQUENCE_MAX, kind.encode() + b" " + name

    def expire(self, name: bytes) -> None:
        kind, _, name = name.partition(b" ")
        self.store.attempt(0, 0, _DELETES[kind.decode()](name))


# Workload.

_TTLS_S: Final = (None, 0, 0.05, 0.05, 0.2, 0.6)


async def _use(caller: Caller, step: Step, value: str) -> None:
    """Write to an object or wait for it. `count` selects the call and the TTL."""
    name, client, timeout_s = step.name, caller.objects.client, step_timeout_s(step)
    ttl = _TTLS_S[step.count % len(_TTLS_S)]
    flag, pub = aio.Event(name, client, unused_ttl=ttl), aio.Pub[str](name, client, unused_ttl=ttl)
    countdown = aio.Latch(3, name, client, unused_ttl=ttl)

    async def hold() -> None:
        seats = aio.Semaphore(1, name, client, unused_ttl=ttl)
        if await seats.acquire(timeout_s):
            await asyncio.sleep(step.hold_ms / 1000)
            await seats.release()

    async def subscribe() -> None:
        with contextlib.suppress(TopicDeleted):
            await aio.Sub[str](name, client=client).get(timeout_s)

    def change(transaction: aio.Transaction) -> None:
        transaction.set_event(flag)
        transaction.publish(pub, value)

    works = (
        flag.set,
        countdown.count_down,
        lambda: countdown.wait(timeout_s),
        hold,
        lambda: pub.put(value),
        subscribe,
        lambda: client.transact(change, "4s"),
    )
    await caller.call(step, step.kind, None, works[step.count % len(works)]())


CALLS: Final = (Call("use_briefly", 1, _use, waits=True),)
KIND: Final = Kind(models=(IdleTimers,), themes=())
