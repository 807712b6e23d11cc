"""Under any fault, a prefix of a pipeline's writes takes effect once and in order, and `done` is right."""

import asyncio
import time
import uuid
from typing import Any, Final

import pytest

from raftcoord import Client, Queue, Variable, aio

pytestmark = pytest.mark.slow

STEPS: Final = 60
known: Final[dict[str, int]] = {}  # by attempt: the number of writes reported as applied


def with_threads() -> None:
    name = uuid.uuid4().hex
    with Client(session_ttl="2s") as client, client.pipeline() as pipeline:
        for number in range(STEPS):
            known[name] = pipeline.done
            pipeline.put(Queue(name), number)
            pipeline.put(Queue(name), -number)
            pipeline.set(Variable((name, number)), True)
            time.sleep(0.1 * (number % 5 == 0))
    known[name] = 3 * STEPS


async def with_asyncio() -> None:
    name = uuid.uuid4().hex
    async with aio.Client(session_ttl="2s") as client, client.pipeline() as pipeline:
        for number in range(STEPS):
            known[name] = pipeline.done
            await pipeline.put(aio.Queue(name), number)
            await pipeline.put(aio.Queue(name), -number)
            await pipeline.set(aio.Variable((name, number)), True)
            await asyncio.sleep(0.1 * (number % 5 == 0))
    known[name] = 3 * STEPS


@pytest.mark.raftcoord_seeds(10)
def test_pipeline_applies_gapless_prefix_of_writes_once_under_faults(raftcoord_chaos: Any) -> None:
    raftcoord_chaos.run(with_threads, with_asyncio)
    time.sleep(30)  # let the writes of killed processes arrive
    assert list(known.values()).count(3 * STEPS) >= 2
    for name, done in known.items():
        items = Queue(name).get(batch=True)
        are_set = [Variable((name, number)).get(default=False) for number in range(STEPS)]
        count = len(items) + sum(are_set)
        assert items == [sign * number for number in range(STEPS) for sign in (1, -1)][: count - count // 3]
        assert are_set == [number < count // 3 for number in range(STEPS)]
        assert count >= done
