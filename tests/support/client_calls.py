"""A table of the client calls that take a timeout."""

from collections.abc import Awaitable, Callable, Coroutine
from typing import Any

from raftcoord import aio

CALLS: dict[str, Callable[[aio.Client, Any], Coroutine[Any, Any, Any]]] = {
    "connect": lambda c, timeout: c.connect(timeout),
    "Barrier.wait": lambda c, timeout: aio.Barrier(2, "n", c).wait(timeout),
    "Event.set": lambda c, timeout: aio.Event("n", c).set(timeout),
    "Event.wait": lambda c, timeout: aio.Event("n", c).wait(timeout),
    "Lock.acquire": lambda c, timeout: aio.Lock("n", c).acquire(timeout=timeout),
    "Lock.holder": lambda c, timeout: aio.Lock("n", c).holder(timeout),
    "Lock.waiters": lambda c, timeout: aio.Lock("n", c).waiters(timeout),
    "MultiLock.acquire": lambda c, timeout: aio.MultiLock(["n"], c).acquire(timeout=timeout),
    "MultiLock.holders": lambda c, timeout: aio.MultiLock(["a", "b"], c).holders(timeout),
    "Pub.put": lambda c, timeout: aio.Pub("n", c).put(1, timeout),
    "Queue.claim": lambda c, timeout: awaited(aio.Queue("n", client=c).claim(timeout)),
    "Queue.get": lambda c, timeout: aio.Queue("n", client=c).get(timeout),
    "Queue.put": lambda c, timeout: aio.Queue("n", client=c).put(1, timeout),
    "RLock.acquire": lambda c, timeout: aio.RLock("n", c).acquire(timeout=timeout),
    "RWLock.acquire_read": lambda c, timeout: aio.RWLock("n", c).acquire_read(timeout=timeout),
    "RWLock.status": lambda c, timeout: aio.RWLock("n", c).status(timeout),
    "Semaphore.acquire": lambda c, timeout: aio.Semaphore(1, "n", c).acquire(timeout),
    "Semaphore.get_value": lambda c, timeout: aio.Semaphore(1, "n", c).get_value(timeout),
    "Sub.get": lambda c, timeout: aio.Sub("n", client=c).get(timeout),
    "Sub.get at an offset": lambda c, timeout: aio.Sub("n", 4, c).get(timeout),
    "Sub.get of a follower": lambda c, timeout: aio.Sub("n", 4, c, read_from_followers=True).get(timeout),
    "Variable.delete": lambda c, timeout: aio.Variable("n", c).delete(timeout),
    "Variable.get": lambda c, timeout: aio.Variable("n", c).get(timeout),
    "Variable.get with a default": lambda c, timeout: aio.Variable("n", c).get(timeout, default=1),
    "Variable.next_change": lambda c, timeout: aio.Variable("n", c).next_change(0, timeout),
    "Variable.set": lambda c, timeout: aio.Variable("n", c).set(1, timeout, ttl=1),
    "Variable.update": lambda c, timeout: aio.Variable("n", c).update(lambda old: old, timeout, default=1),
}


async def awaited(awaitable: Awaitable[Any]) -> Any:
    return await awaitable
