"""`@lock.hold()` raises if another decorator hides a generator or coroutine whose body would run unlocked."""

import asyncio
import contextlib
import functools

import pytest

from raftcoord import Lock, aio


def then(finish):
    """Return a decorator that passes its function's result through `finish`."""
    return lambda function: functools.wraps(function)(lambda lock: finish(function(lock)))


def generator(lock):
    yield lock.locked()


async def coroutine(lock):
    return [lock.locked()]


async def async_generator(lock):
    yield lock.locked()


@functools.wraps(generator)
def delegating_generator(lock):
    yield from generator(lock)


def wraps_itself(lock):
    return [lock.locked()]


def enter(manager):
    with manager as is_locked:
        return [is_locked]


@pytest.mark.parametrize(
    "function",
    [
        contextlib.contextmanager(generator),
        contextlib.contextmanager(delegating_generator),
        contextlib.asynccontextmanager(async_generator),
        then(iter)(generator),
        then(lambda result: result)(coroutine),
    ],
)
def test_decorator_raises_if_the_body_would_run_unlocked(client, function):
    lock = Lock("deferred body")
    decorated = lock.hold()(function)
    with pytest.raises(TypeError, match=f"'deferred body'.* the body of {function.__name__}.*`with` block"):
        decorated(lock)
    assert decorated.__wrapped__ is function
    assert not lock.locked()
    with pytest.raises(TypeError, match="can only decorate an `async def`"):
        aio.Lock("deferred body", client.aio).hold()(function)


@pytest.mark.parametrize(
    "function",
    [
        then(list)(generator),
        then(lambda rows: (row for row in list(rows)))(generator),
        then(enter)(contextlib.contextmanager(generator)),
        then(asyncio.run)(coroutine),
        then(asyncio.run)(functools.partial(coroutine)),
        lambda lock: (row for row in [lock.locked()]),
        functools.wraps(wraps_itself)(wraps_itself),
    ],
)
def test_decorator_is_silent_if_the_body_runs_locked(client, function):
    lock = Lock()
    assert list(lock.hold()(function)(lock=lock)) == [True]
