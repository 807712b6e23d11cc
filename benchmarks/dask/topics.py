"""Measures the throughput of Pub and Sub.

The subscribers are tasks on one worker. The publisher is the client, or a task on another worker.

Invariants:
  1. Timing starts only when every subscriber is receiving. Until then, the publisher repeats a greeting.
  2. The time runs from the first `put` until the last subscriber has the last message.
  3. Each subscriber checks that it received every message, in order.
"""

import itertools
import time
from typing import Any, Final

from benchmarks.dask.objects import module_of

MESSAGE_BYTES: Final = 100
LARGE_MESSAGE_BYTES: Final = 64_000
LARGE_MESSAGES_MAX: Final = 500  # they fit in a topic's default retention
GREETING: Final = "hello"
GREETING_INTERVAL_S: Final = 0.05
GET_TIMEOUT_S: Final = 60
PUBLISHER, SUBSCRIBER = "publisher", "subscriber"  # the names of the two workers


def listen(system: str, topic: str, count: int) -> float:
    """Read `count` messages, and return when the last arrived, on the system-wide monotonic clock."""
    objects = module_of(system)
    subscription = objects.Sub(topic)
    assert subscription.get(timeout=GET_TIMEOUT_S) == GREETING
    objects.Queue(topic).put("ready")
    expected = 0
    while expected < count:
        message = subscription.get(timeout=GET_TIMEOUT_S)
        if message != GREETING:
            assert message.startswith(f"{expected} "), (message, expected)
            expected += 1
    return time.monotonic()


def publish(system: str, topic: str, count: int, size_bytes: int, subscribers: int) -> float:
    """Wait for all subscribers, publish `count` messages, and return the time at which publishing started."""
    objects = module_of(system)
    publisher, ready = objects.Pub(topic), objects.Queue(topic)
    while ready.qsize() < subscribers:
        publisher.put(GREETING)
        time.sleep(GREETING_INTERVAL_S)
    messages = [f"{number} ".ljust(size_bytes, "x") for number in range(count)]
    began = time.monotonic()
    for message in messages:
        publisher.put(message)
    return began


def per_second(
    client: Any, system: str, *, topic: str, count: int, size_bytes: int, subscribers: int, in_task: bool
) -> float:
    """Return the throughput, in messages per second, from one publisher to all subscribers."""
    listening = [
        client.submit(listen, system, topic, count, workers=[SUBSCRIBER], pure=False)
        for _ in range(subscribers)
    ]
    if in_task:
        task = client.submit(
            publish, system, topic, count, size_bytes, subscribers, workers=[PUBLISHER], pure=False
        )
        began = task.result()
    else:
        began = publish(system, topic, count, size_bytes, subscribers)
    return float(count / (max(client.gather(listening)) - began))


def measure(client: Any, system: str, count: int) -> dict[str, list[float]]:
    """Return the throughput of each load. `count` is the number of small messages."""
    loads = [
        ("100 B", MESSAGE_BYTES, count, subscribers, in_task)
        for subscribers, in_task in itertools.product((1, 10), (False, True))
    ]
    loads.append(("64 kB", LARGE_MESSAGE_BYTES, min(count, LARGE_MESSAGES_MAX), 1, True))
    return {
        f"{size}, {'task' if in_task else 'client'} to {subscribers} task{'s' * (subscribers > 1)}": [
            per_second(
                client,
                system,
                topic=f"topic-{number}",
                count=messages,
                size_bytes=size_bytes,
                subscribers=subscribers,
                in_task=in_task,
            )
        ]
        for number, (size, size_bytes, messages, subscribers, in_task) in enumerate(loads)
    }
