"""Read-write lock workload: `RWLock`, and `MultiLock` with overlapping names."""

from collections.abc import Iterable, Sequence
from typing import Final

from jepsen_tests.clients.worker import Worker
from jepsen_tests.history import Call
from jepsen_tests.workloads.holding import acquire, check_releases, check_shares, hold, release
from jepsen_tests.workloads.workload import Finding
from simulator.kinds import lock as checks

_PARTS: Final = ("a", "b", "c", "d")
_GRANTS: Final = {f: checks.KIND.grants[f] for f in ("acquire_read", "acquire_write", "acquire_many")}


class RWLock:
    """Uses shared and exclusive locks, and acquires several locks at once."""

    description = "read-write locks, and MultiLocks whose names overlap"

    async def step(self, worker: Worker) -> None:
        if worker.rng.random() < 0.5:
            await self._several(worker)
            return
        key = worker.key("rwlock")
        lock = await worker.objects.make_handle("RWLock", key)
        reads = worker.rng.random() < 0.7
        f, method = ("acquire_read", lock.acquire_read) if reads else ("acquire_write", lock.acquire_write)
        granted = await acquire(worker, lock, f, key, method)
        if granted.is_ok:
            await hold(worker)
            await release(worker, lock, "release", key, granted)

    async def final_read(self, worker: Worker, keys: dict[str, set[str]]) -> None:
        """Acquire every lock exclusively, to check that none is still held."""
        names = {name for f in _GRANTS for key in keys.get(f, set()) for name in key.split("+")}
        for key in sorted(names):
            lock = await worker.objects.make_handle("RWLock", key)
            granted = await acquire(worker, lock, "acquire_write", key, lock.acquire_write, waits=False)
            if granted.is_ok:
                await release(worker, lock, "release", key, granted)

    def check(self, calls: Sequence[Call]) -> Iterable[Finding]:
        yield from check_releases(calls)
        yield from check_shares(calls, _GRANTS)

    async def _several(self, worker: Worker) -> None:
        group = worker.key("multilock")
        names = [f"{group}.{part}" for part in worker.rng.sample(_PARTS, worker.rng.randint(1, 3))]
        key = "+".join(names)
        lock = await worker.objects.make_handle("MultiLock", names, needs=("names_held",))
        granted = await acquire(worker, lock, "acquire_many", key, lock.acquire, extra_attribute="names_held")
        if granted.is_ok:
            await hold(worker)
            await release(worker, lock, "release", key, granted)


WORKLOAD: Final = RWLock()
