"""The workloads, discovered by module name: the `WORKLOAD` in `register.py` is "register"."""

import pkgutil
from importlib import import_module
from typing import Final

from jepsen_tests.settings import BUSY
from jepsen_tests.workloads.workload import Workload

WORKLOADS: Final[dict[str, Workload]] = {
    module.name: workload
    for module in pkgutil.iter_modules(__path__)
    if (workload := getattr(import_module(f"{__name__}.{module.name}"), "WORKLOAD", None)) is not None
}
LIVE_WORKLOADS: Final = sorted(WORKLOADS.keys() - {BUSY})
