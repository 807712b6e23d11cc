"""Dramatiq's result and rate limiter backends, in the broker's cluster and namespace.

Results are variables under `results/`. The counters of rate limiters and barriers, which group callbacks use,
are variables under `limits/`. All have a TTL.

Invariants:
  1. A counter is checked and changed atomically, so concurrent workers cannot take it past its bound.
"""

import asyncio
from collections.abc import Callable
from typing import TYPE_CHECKING, Any, Final

from dramatiq import rate_limits, results
from dramatiq.results.backend import DEFAULT_TIMEOUT

from raftcoord import UNSET, Client, Variable, aio
from raftcoord.client.fencing import context as fencing

if TYPE_CHECKING:
    from raftcoord.dramatiq import Broker

_RESULTS: Final = "results/"
_LIMITS: Final = "limits/"
_ACTIVE_KEYS: Final = 2  # a window has one key per second, newest first; older keys no longer change


def _ttl_s(ttl_ms: float) -> float:
    return max(ttl_ms, 1) / 1000


def _set(broker: Broker, name: str, value: object, ttl_ms: float) -> None:
    broker._write(
        lambda client, timeout_s: Variable[object](name, client=client).set(
            value, timeout_s, ttl=_ttl_s(ttl_ms)
        )
    )


class ResultBackend(results.ResultBackend):
    """Stores actor results: `broker.add_middleware(Results(backend=ResultBackend(broker)))`.

    Args:
        options: passed to Dramatiq's `ResultBackend`, such as `encoder`.
    """

    def __init__(self, broker: "Broker", **options: Any) -> None:
        super().__init__(**options)
        self._broker = broker

    def get_result(self, message: Any, *, block: bool = False, timeout: int | None = None) -> Any:
        """Return a message's result. With `block`, wait up to `timeout` milliseconds, without polling."""
        wait_s = (DEFAULT_TIMEOUT if timeout is None else timeout) / 1000 if block else None
        with self._broker._calling() as client:
            variable = Variable[bytes](_RESULTS + self.build_message_key(message), client=client)
            encoded = variable.get(wait_s, default=None)
        if encoded is None:
            raise results.ResultTimeout(message) if block else results.ResultMissing(message)
        return self.unwrap_result(self.encoder.decode(encoded))

    def _store(self, message_key: str, result: Any, ttl: int) -> None:
        _set(self._broker, _RESULTS + message_key, self.encoder.encode(result), ttl)


class RateLimiterBackend(rate_limits.RateLimiterBackend):
    """Stores the state of Dramatiq's rate limiters, barriers and group callbacks. Times are milliseconds."""

    def __init__(self, broker: "Broker") -> None:
        self._broker = broker

    def add(self, key: str, value: int, ttl: int) -> bool:
        """Create a counter. Return False if it exists."""

        def create(client: Client, timeout_s: float | None) -> bool:
            counter = Variable[int](_LIMITS + key, client=client)
            return counter.compare_and_set(UNSET, value, timeout=timeout_s, ttl=_ttl_s(ttl))

        return self._broker._write(create)

    def incr(self, key: str, amount: int, maximum: int, ttl: int) -> bool:
        """Increment a counter. Return False if it would exceed `maximum`."""
        return self._change(key, list, amount, lambda total: total <= maximum, ttl)

    def decr(self, key: str, amount: int, minimum: int, ttl: int) -> bool:
        """Decrement a counter. Return False if it would fall below `minimum`."""
        with fencing.suspended():  # this releases a `ConcurrentRateLimiter`, which must work after a loss
            return self._change(key, list, -amount, lambda total: total >= minimum, ttl)

    def incr_and_sum(
        self, key: str, keys: Callable[[], list[str]], amount: int, maximum: int, ttl: int
    ) -> bool:
        """Increment a counter. Return False if the sum of the window's counters would exceed `maximum`."""
        return self._change(key, keys, amount, lambda total: total <= maximum, ttl)

    def _change(
        self,
        key: str,
        window: Callable[[], list[str]],
        amount: int,
        is_allowed: Callable[[int], bool],
        ttl: int,
    ) -> bool:
        """Add `amount` to a counter if the new sum of it and the window is allowed (invariant 1)."""

        def transact(client: Client, timeout_s: float | None) -> bool:
            def counter(name: str) -> aio.Variable[int]:
                return aio.Variable(_LIMITS + name, client=client.aio)

            async def change(transaction: aio.Transaction) -> bool:
                others = [counter(name) for name in window() if name != key]
                # A transaction has a limited number of reads, and a window can have thousands of keys.
                total = sum(await asyncio.gather(*(old.get(default=0) for old in others[_ACTIVE_KEYS:])))
                total += sum([await transaction.get(active, 0) for active in others[:_ACTIVE_KEYS]])
                value = await transaction.get(counter(key), 0) + amount
                self._broker._check_delivery()  # the reads may have outlasted the claim
                if not is_allowed(total + value):
                    return False
                transaction.set(counter(key), value, ttl=_ttl_s(ttl))
                return True

            return client.run(client.aio.transact(change, timeout_s))

        return self._broker._write(transact)

    def wait(self, key: str, timeout: int | None) -> bool:
        """Wait for `wait_notify`. Return False if the timeout passes first."""
        with self._broker._calling() as client:
            variable = Variable[bool](_LIMITS + key, client=client)
            return variable.get() if timeout is None else variable.get(timeout / 1000, default=False)

    def wait_notify(self, key: str, ttl: int) -> None:
        """Wake all current waiters, and any that arrive within `ttl`."""
        _set(self._broker, _LIMITS + key, True, ttl)
