"""Exchange routing for the Celery broker: queues and their bindings.

The kombu queue NAME is the raftcoord queue `queues/NAME`. Each binding is a variable under
`bindings/EXCHANGE/`. An exchange is only its bindings: each records the exchange type, so publishers need not
know it.

Invariants:
  1. A temporary queue's binding is deleted when the session that created it ends. Each connection has its own
     binding, so closing one connection does not unbind another.
"""

import functools
from collections.abc import Iterable, Iterator
from typing import Any, Final, NamedTuple
from urllib.parse import quote

from raftcoord import Client, Queue, StoreFull, Variable, aio
from raftcoord.objects.variable.cleanup import delete_in_background

QUEUES: Final = "queues/"
TEMPORARY_MS: Final = 3_600_000  # idle TTL of a temporary queue that has no `expires`
_BINDINGS: Final = "bindings/"
_HANDLES_MAX: Final = 1024


class Target(NamedTuple):
    """A queue as it was declared.

    Attributes:
        message_ttl_ms: the TTL of its messages, or None.
        unused_ttl_ms: the idle time after which the queue is deleted, or None.
    """

    name: str
    message_ttl_ms: int | None = None
    unused_ttl_ms: int | None = None


class Binding(NamedTuple):
    """A rule that routes an exchange's matching messages to a queue."""

    exchange: str
    exchange_type: str
    routing_key: str
    target: Target

    def matches(self, routing_key: str) -> bool:
        """Return whether this binding matches a routing key."""
        if self.exchange_type == "topic":
            return _matches_topic(self.routing_key, routing_key.split("."))
        return self.exchange_type == "fanout" or self.routing_key == routing_key


def _matches_topic(pattern: str, words: list[str]) -> bool:
    """Match an AMQP topic pattern, in which `*` matches one word and `#` matches zero or more."""
    matched = {0}  # the word counts that the pattern so far can match
    for part in pattern.split("."):
        if part == "#" and matched:
            matched = set(range(min(matched), len(words) + 1))
        else:
            matched = {count + 1 for count in matched if count < len(words) and part in ("*", words[count])}
    return len(words) in matched


@functools.lru_cache(maxsize=_HANDLES_MAX)
def queue_handle(client: Client, target: Target) -> Queue[Any]:
    """Return a cached handle for the queue. If a put recreates the queue, it gets its idle TTL again."""
    unused_ttl_s = None if target.unused_ttl_ms is None else target.unused_ttl_ms / 1000
    queue = Queue[Any](QUEUES + target.name, client=client, unused_ttl=unused_ttl_s)
    queue._aio._declared_options.stop_enforcing()  # the latest declaration wins over a publisher's
    return queue


def _exchange_prefix(exchange: str) -> str:
    return f"{_BINDINGS}{quote(exchange, safe='@')}/"


def bind(client: Client, binding: Binding, connection: str | None) -> Variable[Any]:
    """Store a binding and return its variable.

    Args:
        connection: the id of the owning connection if the queue is temporary, otherwise None.
    """
    parts = (binding.target.name, binding.routing_key, *([] if connection is None else [connection]))
    name = _exchange_prefix(binding.exchange) + "/".join(quote(part, safe="@*#") for part in parts)
    variable, value = Variable[Any](name, client=client), [*binding[:3], *binding.target]
    try:
        variable.set(value, ephemeral=connection is not None)
    except StoreFull:  # a worker must get past binding in order to consume, which frees space
        if variable.get(default=None) != value:
            raise
    return variable


async def unbind_in_background(client: aio.Client, names: Iterable[Any]) -> None:
    """Start deleting the bindings of a closed connection, by variable name. Runs on the loop thread."""
    for name in names:
        delete_in_background(aio.Variable[Any](name, client=client))


def iter_bindings(client: Client, exchange: str | None = None) -> Iterator[tuple[Any, Binding]]:
    """Yield `(variable name, binding)` for one exchange, or for all exchanges if `exchange` is None."""
    prefix = _BINDINGS if exchange is None else _exchange_prefix(exchange)
    for info in client.names(prefix, kind="variable", values=True):
        if info.revision:
            yield info.name, _decode_binding(*info.value)


async def read_bindings(client: aio.Client, exchange: str) -> list[Binding]:
    """Return the bindings of an exchange, on the loop thread."""
    infos = client.names(_exchange_prefix(exchange), kind="variable", values=True)
    return [_decode_binding(*info.value) async for info in infos if info.revision]


def _decode_binding(exchange: str, exchange_type: str, routing_key: str, *target: Any) -> Binding:
    return Binding(exchange, exchange_type, routing_key, Target(*target))
