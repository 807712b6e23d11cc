"""Other stores that can run the register workload, as controls: etcd should pass, and ReplDict must fail.

Each is the `STORE` of a module in this package, and is discovered automatically.
"""

import pkgutil
from importlib import import_module
from typing import Final

from jepsen_tests.stores.store import Store

STORES: Final[dict[str, Store]] = {
    module.name: store
    for module in pkgutil.iter_modules(__path__)
    if (store := getattr(import_module(f"{__name__}.{module.name}"), "STORE", None)) is not None
}
