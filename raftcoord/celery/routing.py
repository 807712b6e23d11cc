"""The queues of the broker, and which of them get a message that is published to an exchange.

A queue of kombu is the queue `queues/NAME`. Each binding is a variable below `bindings/EXCHANGE/`. An
exchange is nothing but its bindings: each of them says how it matches, so a publisher need not know the type.

Invariants:
  1. A binding of a temporary queue ends with the session that made it. Each connection has its own, so that
     one which ends takes no other's binding along.
"""

from __future__ import annotations

import functools
from collections.abc import Iterator
from typing import Any, Final, NamedTuple
from urllib.parse import quote

from raftcoord import Client, Queue, StoreFull, Variable

QUEUES: Final = "queues/"
TEMPORARY_MS: Final = 3_600_000  # a temporary queue without `expires` stays for so long after its last use
_BINDINGS: Final = "bindings/"
_HANDLES_MAX: Final = 1024


class Target(NamedTuple):
    """A queue as it was declared.

    Attributes:
        message_ttl_ms: how long its messages live.
        unused_ttl_ms: how long it stays after its last use.
    """

    name: str
    message_ttl_ms: int | None = None
    unused_ttl_ms: int | None = None


class Binding(NamedTuple):
    """Says which messages of an exchange go to a queue."""

    exchange: str
    exchange_type: str
    routing_key: str
    target: Target

    def matches(self, routing_key: str) -> bool:
        """Whether the queue gets a message with this key."""
        if self.exchange_type == "topic":
            return _matches_topic(self.routing_key, routing_key.split("."))
        return self.exchange_type == "fanout" or self.routing_key == routing_key


def _matches_topic(pattern: str, words: list[str]) -> bool:
    """As in AMQP: `*` stands for one word, and `#` for any number of them."""
    matched = {0}  # how many words the pattern so far can stand for
    for part in pattern.split("."):
        if part == "#" and matched:
            matched = set(range(min(matched), len(words) + 1))
        else:
            matched = {count + 1 for count in matched if count < len(words) and part in ("*", words[count])}
    return len(words) in matched


@functools.lru_cache(maxsize=_HANDLES_MAX)
def queue_handle(client: Client, target: Target) -> Queue[Any]:
    """Return the queue. If a put makes it anew, it goes by itself again."""
    unused_ttl_s = None if target.unused_ttl_ms is None else target.unused_ttl_ms / 1000
    queue = Queue[Any](QUEUES + target.name, client=client, unused_ttl=unused_ttl_s)
    queue._aio._declared_options.stop_enforcing()  # the newest declaration counts, not what a publisher knows
    return queue


def _exchange_prefix(exchange: str) -> str:
    return f"{_BINDINGS}{quote(exchange, safe='@')}/"


def bind(client: Client, binding: Binding, connection: str | None) -> Variable[Any]:
    """Store a binding; return its variable.

    Args:
        connection: to which it belongs, if its queue is temporary.
    """
    parts = (binding.target.name, binding.routing_key, *([] if connection is None else [connection]))
    name = _exchange_prefix(binding.exchange) + "/".join(quote(part, safe="@*#") for part in parts)
    variable, value = Variable[Any](name, client=client), [*binding[:3], *binding.target]
    try:
        variable.set(value, ephemeral=connection is not None)
    except StoreFull:  # a worker binds its queues before it consumes, which is what makes room
        if variable.get(default=None) != value:
            raise
    return variable


def iter_bindings(client: Client, exchange: str | None = None) -> Iterator[tuple[Any, Binding]]:
    """Iterate over the bindings of an exchange, or of all, each with the name of its variable."""
    prefix = _BINDINGS if exchange is None else _exchange_prefix(exchange)
    for info in client.names(prefix, kind="variable", values=True):
        if info.revision:
            bound_exchange, exchange_type, routing_key, *target = info.value
            yield info.name, Binding(bound_exchange, exchange_type, routing_key, Target(*target))
