"""`@lock.hold()` warns if another decorator hides a generator or coroutine whose body runs unlocked."""

import asyncio
import contextlib
import functools

import pytest

from raftcoord import Lock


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


@then(asyncio.run)
async def enter_async(manager):
    async with manager as is_locked:
        return [is_locked]


@pytest.mark.parametrize(
    ("function", "run"),
    [
        (contextlib.contextmanager(generator), enter),
        (contextlib.contextmanager(delegating_generator), enter),
        (contextlib.asynccontextmanager(async_generator), enter_async),
        (then(iter)(generator), list),
        (then(lambda result: result)(coroutine), asyncio.run),
    ],
)
def test_decorator_warns_if_the_body_runs_unlocked(client, function, run):
    lock = Lock("deferred body")
    decorated = lock.hold()(function)
    with pytest.warns(RuntimeWarning, match=f"'deferred body'.* the body of {function.__name__}") as caught:
        result = decorated(lock)
    assert [warning.filename for warning in caught] == [__file__]
    assert decorated.__wrapped__ is function
    assert run(result) == [False]


@pytest.mark.filterwarnings("error::RuntimeWarning")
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
