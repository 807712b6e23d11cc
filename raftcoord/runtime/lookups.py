"""The DNS lookups in flight and their last results, for clients, peers and admin commands alike.

A lookup can take longer than any connection attempt: the C library waits 5 s for an unresponsive name server
before it asks the next one. So callers only decide how long to wait, and a late result serves a retry.

Invariants:
  1. A host has one lookup in flight, which is never restarted because it is slow.
  2. While that lookup is in flight, or if it fails, the host has the addresses that it last resolved to.
"""

import asyncio
import concurrent.futures
from collections.abc import Callable
from functools import partial
from typing import Any, Final, Generic, TypeVar

HOSTS_MAX: Final = 200  # the cache size; hints can name any host
ENDPOINTS_MAX: Final = 20  # per hostname
SLOW_LOOKUP_S: Final = 30.0  # the longest wait, where giving up on a name would give a wrong result

_F = TypeVar("_F", asyncio.Future[list[str]], concurrent.futures.Future[list[str]])


class Lookups(Generic[_F]):
    """Shares each lookup among its callers, and caches the results.

    Args:
        start: starts a lookup, like `Network.look_up`. With `concurrent.futures`, any thread may call.
    """

    def __init__(self, start: Callable[[str], _F]) -> None:
        self._start: Callable[[str], _F] = start
        self._in_flight: dict[str, _F] = {}
        self._cache: dict[str, list[str]] = {}

    def __repr__(self) -> str:
        return f"<Lookups cache={self._cache} in_flight={sorted(self._in_flight)}>"

    @property
    def is_at_rest(self) -> bool:
        """Whether no lookup is in flight."""
        return not self._in_flight

    def is_cached(self, host: str) -> bool:
        """Whether `result` has addresses for `host` even while its lookup is in flight."""
        return host in self._cache

    def look_up(self, host: str) -> _F:
        """Return the host's lookup in flight, or start one. Wait for it without cancelling it."""
        lookup = self._in_flight.get(host)
        if lookup is None:
            lookup = self._start(host)
            if not lookup.done():
                self._in_flight[host] = lookup
                lookup.add_done_callback(partial(self._on_done, host))
        return lookup

    def result(self, host: str, lookup: _F) -> list[str]:
        """Return a host's addresses from `lookup`, or else from the cache. Raises OSError or UnicodeError."""
        cached = self._cache.get(host)
        if lookup.done() and (cached is None or lookup.exception() is None):
            return lookup.result()[:ENDPOINTS_MAX]
        if cached is None:
            raise OSError(f"the DNS lookup of {host!r} is still in progress")
        return cached

    def close(self) -> list[_F]:
        """Cancel the lookups in flight, and return them."""
        lookups: list[Any] = list(self._in_flight.values())
        for lookup in lookups:
            lookup.cancel()
        return lookups

    def _on_done(self, host: str, lookup: _F) -> None:
        if not lookup.cancelled() and lookup.exception() is None:
            if len(self._cache) >= HOSTS_MAX:
                self._cache.clear()
            self._cache[host] = lookup.result()[:ENDPOINTS_MAX]
        self._in_flight.pop(host, None)  # last, so that another thread finds the lookup or its result
