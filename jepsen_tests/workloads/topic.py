"""Pub/sub workload: a subscriber reads every message once and in order, or is told how many it missed."""

from collections.abc import Iterable, Sequence
from typing import Any, Final

from jepsen_tests.clients.worker import Worker
from jepsen_tests.history import THREADS_MAX, Call
from jepsen_tests.workloads.workload import Finding, Problem, group_by_key, run_check
from simulator.kinds import topic as checks

WAIT_S: Final = 0.5
FINAL_READ: Final = "read_all_finally"
_FUNCTIONS: Final = frozenset({"publish", "read_topic", FINAL_READ})


class Topic:
    """Uses topics that retain all messages."""

    description = "topics (order, gaps and offsets), with half of the subscribers reading from followers"

    async def step(self, worker: Worker) -> None:
        key = worker.key("topic", 0.1)  # rotate slowly, so that subscriptions outlast a pause
        if worker.rng.random() < 0.4:
            await _publish(worker, key)
        else:
            await _read(worker, key)

    async def final_read(self, worker: Worker, keys: dict[str, set[str]]) -> None:
        """Read every message of every topic, with its offset."""
        for key in sorted(keys.get("publish", set()) | keys.get("read_topic", set())):
            last = await _publish(worker, key)
            await worker.call(FINAL_READ, key, None, _read_all(worker, key, last))

    def check(self, calls: Sequence[Call]) -> Iterable[Finding]:
        for key, key_calls in group_by_key(calls, _FUNCTIONS).items():
            last = [call for call in key_calls if call.f == FINAL_READ and call.type == "ok"]
            if not last:
                yield Problem(what="topics", text=f"the final read of {key} failed", is_proven=False)
                continue
            messages = {offset: (value, True) for offset, value in last[0].result}
            known = {key: checks.KnownTopic(messages=messages, start=min(messages, default=None))}
            records = [
                call.to_record(call.value, tuple(call.result) if call.type == "ok" else call.result)
                for call in key_calls
                if call.f != FINAL_READ
            ]
            yield from run_check(key_calls, checks.check_topics, records, known, False)
            yield from _check_timeouts(key_calls)


def _check_timeouts(calls: Sequence[Call]) -> Iterable[Problem]:
    """Yield a problem if a subscriber was told "no message" although its next message had been published."""
    publishes = [call for call in calls if call.f == "publish" and call.type == "ok"]
    last_read: dict[tuple[str, int], int] = {}  # offsets by subscriber
    for call in sorted(calls, key=lambda call: call.called_at):
        reader = call.client, call.process % THREADS_MAX
        if call.f == "read_topic" and call.type == "ok":
            last_read[reader] = call.result[0]
        elif call.f == "read_topic" and call.was_not_ready:
            earlier = (one for one in publishes if (one.returned_at or 0) < call.called_at)
            if unread := next((one for one in earlier if one.result[-1] > last_read.get(reader, -1)), None):
                text = f"{call} found no message after {unread}"
                yield Problem(what="negative results", text=text, calls=[unread, call])


async def _publish(worker: Worker, key: str) -> int:
    """Publish one or three messages, and return the value of the last."""
    topic = await worker.objects.make_handle("Pub", key)
    values = [worker.new_value() for _ in range(worker.rng.choice((1, 1, 3)))]

    async def work() -> list[int]:
        if len(values) == 1:
            return [await worker.objects.invoke(topic.put, values[0])]
        return list(await worker.objects.invoke(topic.put_many, values))

    await worker.call("publish", key, values, work())
    return values[-1]


async def _read(worker: Worker, key: str) -> None:
    """Read the next message. The subscription is kept between steps."""
    if worker.state.get("topic") != key:
        worker.state.update(topic=key, subscription=None)

    async def work() -> list[Any]:
        subscription = worker.state["subscription"]
        if subscription is None:
            follows = worker.rng.random() < 0.5
            subscription = await worker.objects.make_handle(
                "Sub", key, from_offset="start", read_from_followers=follows
            )
            worker.state["subscription"] = subscription
        missed = subscription.missed
        value = await worker.objects.invoke(subscription.get, timeout=worker.timeout_s(WAIT_S))
        return [subscription.offset - 1, subscription.missed - missed, value]

    await worker.call("read_topic", key, None, work())


async def _read_all(worker: Worker, key: str, last: int) -> list[list[Any]]:
    """Return [offset, value] for each message, up to the message with the value `last`."""
    status = await worker.objects.invoke((await worker.objects.make_handle("Pub", key)).status)
    subscription = await worker.objects.make_handle("Sub", key, from_offset=status.first_offset)
    messages: list[list[Any]] = []
    while not messages or messages[-1][1] != last:
        value = await worker.objects.invoke(subscription.get, timeout=WAIT_S)
        messages.append([subscription.offset - 1, value])
    return messages


WORKLOAD: Final = Topic()
