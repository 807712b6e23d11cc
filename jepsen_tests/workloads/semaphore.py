"""Semaphore workload: a semaphore never grants more leases than its limit."""

from collections.abc import Iterable, Sequence
from typing import Any, Final

from jepsen_tests.clients.worker import Worker
from jepsen_tests.history import Call
from jepsen_tests.workloads.holding import acquire, check_releases, check_shares, hold, release
from jepsen_tests.workloads.workload import Finding, Problem
from simulator.checks.mutual_exclusion import Grant, Share

LEASES: Final = 2


def _shares(record: Any) -> list[Share]:
    return [Share(record.name, 1, LEASES)]


_GRANTS: Final = {"acquire_lease": Grant("release_lease", _shares)}


class Semaphore:
    """Uses semaphores with two leases."""

    description = "semaphores, with reads of the number of leases held"

    async def step(self, worker: Worker) -> None:
        key = worker.key("semaphore")
        semaphore = await worker.objects.make_handle("Semaphore", LEASES, key)
        if worker.rng.random() < 0.2:
            await worker.call("get_value", key, None, worker.objects.invoke(semaphore.get_value))
            return
        granted = await acquire(worker, semaphore, "acquire_lease", key, semaphore.acquire)
        if granted.is_ok:
            await hold(worker)
            await release(worker, semaphore, "release_lease", key, granted)

    async def final_read(self, worker: Worker, keys: dict[str, set[str]]) -> None:
        """Read the number of leases held, which must be zero."""
        for key in sorted(keys.get("acquire_lease", set())):
            semaphore = await worker.objects.make_handle("Semaphore", LEASES, key)
            await worker.call("get_value_finally", key, None, worker.objects.invoke(semaphore.get_value))

    def check(self, calls: Sequence[Call]) -> Iterable[Finding]:
        yield from check_releases(calls)
        yield from check_shares(calls, _GRANTS)
        for call in calls:
            if call.f.startswith("get_value") and call.type == "ok":
                most = 0 if call.f == "get_value_finally" else LEASES
                if not 0 <= call.result <= most:
                    yield Problem(
                        what="leases", text=f"expected at most {most} leases held: {call}", calls=[call]
                    )


WORKLOAD: Final = Semaphore()
