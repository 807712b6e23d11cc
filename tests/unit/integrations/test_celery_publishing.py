"""Which messages a task's publish pipeline sends again after an outage."""

from types import SimpleNamespace
from typing import Any

import pytest

from raftcoord.brokers import outages
from raftcoord.celery import quota
from raftcoord.celery.publishing import OutgoingMessage, Publisher
from raftcoord.protocol.errors import NotConnected


class InterruptedPipeline:
    """A `Pipeline` that confirms nothing before `flush`, and then at most `confirms` items."""

    def __init__(self, enqueued: list[Any], confirms: int) -> None:
        self._enqueued = enqueued
        self._confirms = confirms
        self._items: list[Any] = []
        self._backlog = SimpleNamespace()
        self.done = 0

    def put(self, queue: object, item: object) -> None:
        self._items.append(item)

    def flush(self) -> None:
        self._enqueued += self._items[self.done : self._confirms]
        self.done = min(self._confirms, len(self._items))
        if self.done < len(self._items):
            raise NotConnected("the cluster is down")

    def __exit__(self, *error: object) -> None:
        self.flush()


@pytest.mark.parametrize("confirms", [(0, 4), (2, 4), (1, 2, 4), (3, 0, 4)], ids=str)
def test_resumed_publish_pipeline_enqueues_each_message_once(
    confirms: tuple[int, ...], monkeypatch: pytest.MonkeyPatch
) -> None:
    """Confirmations also arrive between the last put and the outage."""
    monkeypatch.setattr(outages, "RETRY_S", 0)
    enqueued: list[Any] = []
    pipelines = [InterruptedPipeline(enqueued, count) for count in confirms]
    client: Any = SimpleNamespace(pipeline=lambda timeout: pipelines.pop(0))
    unused: Any = None
    messages = [OutgoingMessage(unused, unused, [number], {}) for number in range(4)]
    with quota.finishing_task():
        Publisher().send(client, messages, None)
    assert enqueued == [[0], [1], [2], [3]]
    assert not pipelines
