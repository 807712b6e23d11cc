"""Delegates: the child tasks and pool calls through which a holder writes.

A delegate starts in the holder's context, as an application's task or pool call would. It lives until it is
closed, so it can outlast the lock or claim under which it started.
"""

import asyncio
import contextlib
import inspect
from collections.abc import AsyncIterator, Awaitable, Callable
from concurrent.futures import Future, ThreadPoolExecutor
from functools import partial
from queue import SimpleQueue
from typing import Any, Final

from jepsen_tests.clients.objects import AioObjects, Objects
from jepsen_tests.clients.worker import Worker

HOLDER: Final = "holder"  # no delegate
POOL: Final = "pool"
TASK: Final = "task"

type Invoke = Callable[[Callable[[], Any]], Awaitable[Any]]
type _Request = tuple[Callable[[], Any], Future[Any]] | None  # None ends the delegate


def places_of(objects: Objects) -> tuple[str, ...]:
    """Return the places from which a client can write."""
    return (HOLDER, POOL, TASK) if isinstance(objects, AioObjects) else (HOLDER, POOL)


@contextlib.asynccontextmanager
async def delegate(worker: Worker, place: str) -> AsyncIterator[Invoke]:
    """Start a delegate, and yield a function that calls a handle's method there."""
    if place == HOLDER:
        yield worker.objects.invoke
        return
    send: Callable[[_Request], None]
    served: Awaitable[None]
    if place == TASK:
        inbox = asyncio.Queue[_Request]()
        send, served = inbox.put_nowait, asyncio.create_task(_serve_in_task(inbox))
    else:
        requests = SimpleQueue[_Request]()
        send, served = requests.put, asyncio.wrap_future(await _submit(worker, requests))

    def invoke(method: Callable[[], Any]) -> Awaitable[Any]:
        send((method, reply := Future[Any]()))
        return asyncio.wrap_future(reply)

    try:
        yield invoke
    finally:
        send(None)
        await served


async def _submit(worker: Worker, requests: SimpleQueue[_Request]) -> Future[None]:
    """Submit from the holder's task or thread. All of a worker's jobs reuse the pool's only thread."""
    if POOL not in worker.state:
        worker.state[POOL] = ThreadPoolExecutor(1)
    submit = partial(worker.state[POOL].submit, _serve_in_pool, requests, asyncio.get_running_loop())
    served: Future[None] = (
        submit() if isinstance(worker.objects, AioObjects) else await worker.objects.invoke(submit)
    )
    return served


async def _serve_in_task(inbox: asyncio.Queue[_Request]) -> None:
    while request := await inbox.get():
        method, reply = request
        try:
            result = method()
            reply.set_result(await result if inspect.iscoroutine(result) else result)
        except Exception as error:
            reply.set_exception(error)


def _serve_in_pool(requests: SimpleQueue[_Request], loop: asyncio.AbstractEventLoop) -> None:
    while request := requests.get():
        method, reply = request
        try:
            if inspect.iscoroutine(result := method()):
                result = asyncio.run_coroutine_threadsafe(result, loop).result()
            reply.set_result(result)
        except Exception as error:
            reply.set_exception(error)
