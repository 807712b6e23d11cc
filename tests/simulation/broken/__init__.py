"""Deliberately broken variants of the production code, each of which the simulator must catch.

A variant is a small patch, applied as a context manager. Importing this package registers the variants of all
its modules. Variants without an observable effect do not belong here.
"""

import pkgutil
from importlib import import_module

from tests.simulation.broken.registry import VARIANTS, Variant, patched, variant

__all__ = ["VARIANTS", "Variant", "patched", "variant"]

for _module in pkgutil.iter_modules(__path__):
    import_module(f"{__name__}.{_module.name}")
