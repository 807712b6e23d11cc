"""Mixed workload: each step comes from a random other workload, and each workload checks its own calls."""

import pkgutil
from collections.abc import Iterable, Sequence
from importlib import import_module
from pathlib import Path
from typing import Final

from jepsen_tests.clients.worker import Worker
from jepsen_tests.history import Call
from jepsen_tests.settings import BUSY
from jepsen_tests.workloads.barrier import join_waiting_party
from jepsen_tests.workloads.workload import Finding, Workload

_OWN: Final = __name__.rpartition(".")


class Mixed:
    """Runs all other workloads, except `busy`, against one cluster."""

    description = "the objects of all other workloads at once"

    def __init__(self) -> None:
        modules = [
            import_module(f"{_OWN[0]}.{module.name}")
            for module in pkgutil.iter_modules([str(Path(__file__).parent)])
            if module.name not in (_OWN[2], BUSY)
        ]
        self._parts: list[Workload] = [module.WORKLOAD for module in modules if hasattr(module, "WORKLOAD")]

    async def step(self, worker: Worker) -> None:
        if not await join_waiting_party(worker):
            await worker.rng.choice(self._parts).step(worker)

    async def final_read(self, worker: Worker, keys: dict[str, set[str]]) -> None:
        for part in self._parts:
            await part.final_read(worker, keys)

    def check(self, calls: Sequence[Call]) -> Iterable[Finding]:
        for part in self._parts:
            yield from part.check(calls)


WORKLOAD: Final = Mixed()
