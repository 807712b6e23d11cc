"""The holder's side of each guarantee, as a coroutine. With a blocking API, the coroutine never suspends.

Each function runs inside the block of `objects.outer`, and appends what it sees to `seen`.
"""

import asyncio
import contextlib
import inspect
import signal
import threading
from types import SimpleNamespace

ASYNCHRONOUS = ("asyncio", "dask-async")


def create(api, options):
    """Create the objects as an application would: with no client, address or namespace."""
    if api == "blocking":
        import raftcoord as module  # not `raftcoord.aio`: once it is loaded, cloudpickle hides a fault
    elif api == "asyncio":
        from raftcoord import aio as module
    elif api == "redirected":
        import distributed as module
    else:
        from raftcoord import dask as module
    options = dict(options)
    return SimpleNamespace(
        is_async=api in ASYNCHRONOUS,
        outer=getattr(module, options.pop("kind", "Lock"))("outer", **options),
        twin=module.Lock("outer"),
        inner=module.Lock("inner"),
        queue=module.Queue("queue"),
        **{name: module.Variable(name) for name in ("data", "go", "done")},
    )


async def result(value):
    return await value if inspect.isawaitable(value) else value


@contextlib.asynccontextmanager
async def holding(objects, lock):
    if objects.is_async:
        async with lock:
            yield
    else:
        with lock:
            yield


async def exclusion(objects, seen):
    seen += [objects.outer.fence, await result(objects.twin.acquire(blocking=False)) is not False]
    await result(objects.data.set("inside"))
    await result(objects.done.get())


async def fenced_write(objects, seen):
    await result(objects.data.set("held"))
    await result(objects.go.get())
    await result(objects.data.set("stale"))
    seen.append("written")


async def grouped_job(objects, seen):
    claim = await result(objects.queue.claim())
    async with holding(objects, claim):
        await result(objects.data.set(claim.fence))
        await result(objects.go.get())
        await result(objects.data.set(claim.value))
        seen.append("written")


async def wait_for_lock(objects, seen):
    async with holding(objects, objects.inner):
        seen.append("entered")


async def wait_for_item(objects, seen):
    seen.append(await result(objects.queue.get()))


async def granted_ttl(objects, seen):
    lock = objects.outer
    (hold,) = (lock._object if hasattr(lock, "_object") else getattr(lock, "_aio", lock))._holdings
    seen.append(hold.session.ttl_s)


async def reentry(objects, seen):
    fence = objects.outer.fence
    if await result(objects.outer.acquire(timeout=5)):
        seen.append(objects.outer.fence == fence)
        await result(objects.outer.release())
    await result(objects.data.set("inside"))
    await result(objects.done.get())


async def interrupted_acquire(objects, seen):
    if objects.is_async:
        waiting = asyncio.ensure_future(objects.inner.acquire())
        await objects.go.get()
        waiting.cancel()
        await asyncio.wait([waiting])
        seen.append(waiting.cancelled())
    elif threading.current_thread() is threading.main_thread():

        def interrupt():
            objects.go.get()
            signal.pthread_kill(threading.main_thread().ident, signal.SIGINT)

        threading.Thread(target=interrupt).start()
        try:
            objects.inner.acquire()
        except KeyboardInterrupt:
            seen.append(True)
    else:  # no signal reaches the thread of a Dask task
        seen.append(not objects.inner.acquire(timeout=0.3))
    await result(objects.data.set("interrupted"))
    await result(objects.done.get())


def finish(coroutine):
    """Run the coroutine of a blocking API, without an event loop."""
    try:
        coroutine.send(None)
    except StopIteration as stop:
        return stop.value
    raise AssertionError("a blocking call has suspended")


def under_lock(objects, body):
    """Return a function that runs `body` in a `with` block."""

    async def run(seen):
        async with holding(objects, objects.outer):
            await body(objects, seen)

    return run


def decorated(objects, body):
    """Like `under_lock`, with `@lock.hold()`. The result is local, so cloudpickle sends it by value."""
    if objects.is_async:

        @objects.outer.hold()
        async def run_async(seen):
            await body(objects, seen)

        return run_async

    @objects.outer.hold()
    def run(seen):
        finish(body(objects, seen))

    return run


class Actor:
    """A Dask actor that holds the lock from one method call to the next."""

    def acquire(self, make, *arguments):
        self.objects, self.block = make(*arguments), contextlib.ExitStack()
        self.block.enter_context(self.objects.outer)

    def run_and_release(self, body):
        async def run(seen):
            with self.block:
                await body(self.objects, seen)

        return finish(outcome_of(run))


async def outcome_of(function):
    """Return what the holder saw, and then the name of its exception."""
    seen = []
    try:
        await result(function(seen))
    except Exception as error:
        seen.append(type(error).__name__.removeprefix("Fenced"))
    return seen
