"""The nemeses, or fault families, discovered by module name: the `FAMILY` in `kill.py` is "kill"."""

import pkgutil
from importlib import import_module
from typing import Final

from jepsen_tests.nemesis.family import FaultFamily

FAMILIES: Final[dict[str, FaultFamily]] = {
    module.name: family
    for module in pkgutil.iter_modules(__path__)
    if (family := getattr(import_module(f"{__name__}.{module.name}"), "FAMILY", None)) is not None
}
