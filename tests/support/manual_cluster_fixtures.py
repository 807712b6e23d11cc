"""Clusters in which the test controls message delivery and time."""

import contextlib
from collections.abc import Iterator
from typing import Any

from tests.support.manual_replica import OurReplica
from tests.support.manual_world import World


@contextlib.contextmanager
def world(names: str = "ABC", *, joined: bool = True, **options: Any) -> Iterator[World]:
    """Run replicas with the given `EngineConfig` options."""
    running = World(names, make=lambda world, name: OurReplica(world, name, **options))
    try:
        running.open(joined=joined)
        yield running
    finally:
        running.close()
