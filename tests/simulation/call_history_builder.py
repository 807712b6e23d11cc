"""A builder for histories: calls as their callers saw them, plus the final state."""

from typing import Any

import pytest

from raftcoord.objects.topic.operations import Publish
from raftcoord.protocol.values import pack_name, pack_value
from raftcoord.testing.world.violation import Violation
from simulator.checks.history import check_histories
from simulator.kinds import MODELS
from simulator.kinds.queue_model import Queues
from simulator.kinds.queue_records import Item, Queue
from simulator.kinds.topic import Topic, Topics
from simulator.model.store import Model
from simulator.records import Outcome, Record

OPEN = float("inf")


class History:
    """A history whose calls are sequential unless they are given explicit times."""

    def __init__(self) -> None:
        self.records: list[Record] = []
        self.model = Model(MODELS)

    def add(
        self,
        kind: str,
        argument: Any = None,
        result: Any = None,
        *,
        at: tuple[float, float] | None = None,
        outcome: Outcome = Outcome.OK,
        name: str = "x",
    ) -> History:
        """Add a call. Without explicit times it follows all earlier calls."""
        if at is None:
            began = max((record.call_at for record in self.records), default=0)
            ended = max((r.return_at for r in self.records if r.return_at < OPEN), default=0)
            at = (max(began, ended) + 1, max(began, ended) + 2)
        record = Record("c1", 1, 0, kind, name, argument, at[0])
        record.result, record.outcome = result, outcome
        record.return_at = at[1] if outcome is not Outcome.UNKNOWN else OPEN
        self.records.append(record)
        return self

    def left(self, *values: str, name: str = "x") -> History:
        """Set the final contents of a queue."""
        items = [Item(pack_value(value)) for value in values]
        self.model.of(Queues).table[pack_name(name)] = Queue(items=items)
        return self

    def given_back(self, *values: str) -> History:
        """Set the items that consumers returned to the queue."""
        self.model.of(Queues).given_back += [pack_value(value) for value in values]
        return self

    def published(self, name: str, *values: str, start: int = 100, gone: int = 0) -> History:
        """Set a topic's logged messages from offset `start`. The first `gone` are no longer retained."""
        newest = Publish(pack_name(name), 1000, 1000, 0, [pack_value(value) for value in values])
        topic = Topic(newest, messages=[(value, 0) for value in newest.values], trimmed=gone)
        topic.start.value = start
        self.model.of(Topics).table[pack_name(name)] = topic
        self.model.of(Topics).history.setdefault(pack_name(name), []).append(topic)
        return self

    def check(self, *, fair_clocks: bool = False) -> None:
        check_histories(self.records, self.model, fair_clocks)

    def rejected(self, invariant: str, text: str | None = None, *, fair_clocks: bool = False) -> None:
        with pytest.raises(Violation, match=text) as caught:
            self.check(fair_clocks=fair_clocks)
        assert caught.value.invariant == invariant
