"""A planted bug in pushed topic reads."""

from collections.abc import Iterator
from typing import Any

from raftcoord.server.api import pushes
from tests.simulation.broken.registry import patched, variant


@variant
def push_hides_a_gap() -> Iterator[None]:
    """A push continues with the oldest retained message, as if the topic had dropped none before it."""

    def broken(topic: Any, offset: int, count_max: int) -> list[bytes]:
        return (topic.read(offset, count_max) or (0, 0, []))[2]

    with patched(pushes, _messages=broken):
        yield
