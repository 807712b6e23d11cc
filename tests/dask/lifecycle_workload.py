"""The workload of the life-cycle suite, and its checker. It runs on Dask's objects or on raftcoord's.

Tasks report through files, because Dask discards the result of a task that it has cancelled or moved.
"""

import functools
import importlib
import time
import uuid

from distributed import CancelledError, Future

import raftcoord.dask
from tests.support.waiting import eventually

OURS, DASKS = "raftcoord.dask", "distributed"
WITHIN_S = 60
AWAITED = [0, 1, 2, 3]  # several, so that a consumer does not hang if an item is lost
HOLDERS_MAX = {"lock": 1, "semaphore": 2}


def append(path, line):
    with path.open("a") as file:
        file.write(f"{line}\n")


def lines(path):
    return path.read_text().splitlines() if path.exists() else []


def most_at_once(writers):
    """Return the largest number of writers that were between their first and last line at one time."""
    last = {writer: index for index, writer in enumerate(writers)}
    inside, most = set(), 0
    for index, writer in enumerate(writers):
        inside.add(writer)
        most = max(most, len(inside))
        if last[writer] == index:
            inside.remove(writer)
    return most


class Objects:
    """One step's objects, and the tasks that use them."""

    def __init__(self, module, directory, redirect):
        self.module, self.directory, self.redirect = module, directory, redirect

    def make(self, kind, name, **options):
        create = getattr(importlib.import_module(DASKS if self.redirect else self.module), kind)
        if self.redirect and self.module == DASKS:
            create = type(kind, (create,), {})  # a subclass is not redirected
        made = create(name=f"{self.directory.name}-{name}", **options)
        assert isinstance(made, getattr(raftcoord.dask, kind)) == (self.module == OURS)
        return made

    def hold(self, kind):
        writer = uuid.uuid4().hex
        append(self.directory / "started", kind)
        with self.make("Lock", kind) if kind == "lock" else self.make("Semaphore", kind, max_leases=2):
            is_last = False
            while not is_last:
                is_last = (self.directory / "finish").exists()
                append(self.directory / kind, writer)
                time.sleep(0.05)

    def consume(self):
        append(self.directory / "started", "consumer")
        return self.make("Queue", "awaited").get(timeout=2 * WITHIN_S)

    def wait(self):
        append(self.directory / "started", "waiter")
        return self.make("Event", "awaited").wait(2 * WITHIN_S)


class Workload:
    """Puts tasks into critical sections and waits, and checks the outcome after an event has hit them."""

    def __init__(self, module, directory, redirect):
        directory.mkdir()
        self.module, self.directory = module, directory
        self.objects = Objects(module, directory, redirect)
        self.holders = []

    def start(self, client, victim, other, rng):
        def submit(worker, *call):
            return client.submit(*call, workers=[worker], allow_other_workers=True, pure=False)

        self.objects.make("Event", "stored").set()
        self.queue = self.objects.make("Queue", "stored")
        self.items = [f"{self.directory.name}-{n}" for n in range(6)]
        as_futures = rng.sample(self.items, 3)
        for item in self.items:
            self.queue.put(client.submit(str, item) if item in as_futures else item)
        self.holders = [submit(victim, self.objects.hold, kind) for kind in HOLDERS_MAX]
        assert eventually(lambda: all(lines(self.directory / kind) for kind in HOLDERS_MAX)), self.holders
        self.holders += [submit(other, self.objects.hold, kind) for kind in (*HOLDERS_MAX, "semaphore")]
        self.consumer = submit(rng.choice([victim, other]), self.objects.consume)
        self.waiter = submit(rng.choice([victim, other]), self.objects.wait)
        assert eventually(lambda: len(lines(self.directory / "started")) >= len(self.holders) + 2)

    def let_holders_finish(self):
        (self.directory / "finish").touch()

    def wake_waiters(self):
        self.objects.make("Event", "awaited").set()
        self.awaited = self.objects.make("Queue", "awaited")
        for item in AWAITED:
            self.awaited.put(item)

    def violations(self, client):
        """Return the broken invariants, each with the value or error that was observed."""
        submit = functools.partial(client.submit, pure=False)
        checks = {
            "holders succeed": (lambda: {outcome(task, None) for task in self.holders}, {None}),
            "waiter wakes": (lambda: outcome(self.waiter, True), True),
            "consumer loses no item": (self.awaited_items, AWAITED),
            "event stays set": (lambda: self.objects.make("Event", "stored").is_set(), True),
            "queue keeps items": (lambda: len(self.stored), len(self.items)),
            "queue keeps order and results": (lambda: self.values_of(self.stored), self.items),
            "results can be recomputed": (
                lambda: self.values_of([client.submit(str, item) for item in self.items]),
                self.items,
            ),
            "lock becomes free": (lambda: value_of(submit(self.objects.hold, "lock")), None),
            "semaphore becomes free": (lambda: value_of(submit(self.objects.hold, "semaphore")), None),
            "lock excludes": (lambda: self.extra_holders("lock"), 0),
            "semaphore limits": (lambda: self.extra_holders("semaphore"), 0),
        }
        broken = {}
        for invariant, (observe, expected) in checks.items():
            try:
                observed = observe()
            except (Exception, CancelledError) as error:
                observed = error
            if observed != expected:
                broken[invariant] = repr(observed)
        return broken

    @functools.cached_property
    def stored(self):
        return self.objects.make("Queue", "stored").get(batch=True)

    def values_of(self, items):
        # After a restart, a Future from Dask's own queue never finishes.
        return [value_of(item, WITHIN_S if self.module == OURS else 1) for item in items]

    def awaited_items(self):
        items = [] if self.consumer.cancelled() else [value_of(self.consumer)]
        # An item that went to a killed consumer returns when its session expires. In Dask, it never does.
        within_s = WITHIN_S if self.module == OURS else 0
        eventually(lambda: len(items) + self.awaited.qsize() >= len(AWAITED), within_s)
        return sorted([*items, *self.awaited.get(batch=True)])

    def extra_holders(self, kind):
        return max(0, most_at_once(lines(self.directory / kind)) - HOLDERS_MAX[kind])


def value_of(item, within_s=WITHIN_S):
    return item.result(within_s) if isinstance(item, Future) else item


def outcome(task, if_cancelled):
    return if_cancelled if task.cancelled() else task.result(WITHIN_S)
