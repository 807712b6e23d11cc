"""Drives one queue in a state machine."""

from collections import Counter

from raftcoord.objects.queue import operations as ops
from raftcoord.objects.queue.handles.declarations import put_operation
from raftcoord.objects.queue.options import OptionMap
from raftcoord.objects.queue.replica.items import PARKED_MS, group_of
from raftcoord.protocol.errors import Code
from raftcoord.protocol.values import pack_value, unpack_value
from tests.support.machine_replica import harness_at

JOBS, DEAD = b"\xa4jobs", b"\xa4dead"


class Jobs:
    """Drives one queue. Each listing first reloads the store from a snapshot, and compares the indexes."""

    def __init__(self, version=9):
        self.harness = harness_at(version)
        self.harness.let_pass(1000)
        self.client = self.harness.open()
        self.fences = {}

    def send(self, operation):
        code, payload = self.client.send(operation, acked=self.client.sequence)
        assert code == Code.OK, (code, payload)
        return payload

    def configure(self, **options):
        self.send(ops.ConfigureMapped(JOBS, OptionMap(**options)))

    def put(self, *values, **labels):
        """Put each value into the group that its first letter names."""
        for value in values:
            self.send(put_operation(JOBS, [pack_value(value)], None, **{"group": value[0], **labels}))

    def claim(self, client=None):
        """Claim all ready items, and return their values."""
        code, claimed = (client or self.client).send(ops.ClaimMany([JOBS], 1000, [], wait=False))
        fences = {unpack_value(value): fence for _, fence, value, *_ in ([] if code else claimed)}
        self.fences |= fences
        return list(fences)

    def ack(self, *values):
        for value in values:
            self.send(ops.Ack(JOBS, self.fences[value]))

    def nack(self, value, delay_ms=0):
        self.send(ops.Nack(JOBS, self.fences[value], delay_ms))

    def drain(self):
        """Return the rounds in which the items are delivered."""
        rounds = []
        while values := self.claim():
            rounds.append(values)
            self.ack(*values)
        return rounds

    def indexes(self):
        queue = self.harness.machine.kind("queues").table.get(JOBS)
        if queue is None or (found := queue.parking) is None:
            return None
        parked = Counter(group_of(entry.item) for entry in queue.delayed if entry.due_ms == PARKED_MS)
        assert {group: found.counts[group][1] for group in found.counts if found.counts[group][1]} == parked
        lists = found._order, found._by_slots, found.expiries, found.largest, found.retries
        return {group: found.counts[group] for group in found.counts}, *map(list, lists)

    def reload(self):
        machine = self.harness.machine
        before = self.indexes(), machine.store_bytes, machine.next_deadline_ms()
        self.harness.restore()
        machine = self.harness.machine
        assert (self.indexes(), machine.store_bytes, machine.next_deadline_ms()) == before

    def status(self):
        self.reload()
        state = self.harness.ask(ops.Summarize(JOBS))[1]
        return state.ready, state.delayed, state.parked

    def place(self, value, name=JOBS):
        items = self.harness.ask(ops.ItemsPlaced(name, 1000))[1][1]
        return next(ops.Place(*item[-1]) for item in items if item[0] == pack_value(value))

    def groups(self, count=1000):
        return self.harness.ask(ops.ListGroups(JOBS, count))[1]["groups"]

    def blocked(self):
        names = [group["name"] for group in self.groups() if "claim" in group or "item" in group]
        assert self.harness.machine.kind("queues").count_blocked_groups(JOBS) == len(names)
        return names
