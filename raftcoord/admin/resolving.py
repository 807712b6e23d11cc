"""Blocking DNS resolution for admin commands, by the rules of `runtime/lookups.py`.

`getaddrinfo` has no timeout, so each lookup runs in a daemon thread, which its caller can leave behind.
"""

import concurrent.futures
import functools
import ipaddress
import os
import socket
from collections.abc import Sequence
from dataclasses import replace
from typing import Final, TypeAlias

from raftcoord.client.net.resolver import LOOKUP_WAIT_S, Endpoint, endpoints_of
from raftcoord.protocol.addresses import parse_address
from raftcoord.runtime.lookups import HOSTS_MAX, SLOW_LOOKUP_S, Lookups
from raftcoord.runtime.network import ip_addresses
from raftcoord.runtime.system import sockets
from raftcoord.runtime.threads import start_thread

_Lookup: TypeAlias = concurrent.futures.Future[list[str]]
_timed_out: Final[set[Endpoint]] = set()  # endpoints whose last connection attempt timed out


def resolve_addresses(addresses: Sequence[str], wait_s: float = SLOW_LOOKUP_S) -> dict[str, list[Endpoint]]:
    """Resolve each "host:port" to its endpoints. A failed lookup gives one endpoint with `error` set."""
    lookups = _lookups_of(os.getpid())
    resolved: dict[str, list[Endpoint]] = {address: [] for address in addresses}
    started: dict[str, _Lookup] = {}
    for address in addresses:
        try:
            started[address] = lookups.look_up(parse_address(address)[0])
        except ValueError as error:
            resolved[address] = [Endpoint(address, address, "", 0, error)]
    concurrent.futures.wait(started.values(), max(wait_s, 0.0))
    timed_out = TimeoutError(f"DNS lookup timed out after {round(wait_s, 1):g} s")
    for address, lookup in started.items():
        # An operator must learn that a name no longer resolves, so a failure does not fall back to the cache.
        if lookup.done() and isinstance(failure := lookup.exception(), OSError | ValueError):
            resolved[address] = [Endpoint(address, address, "", 0, failure)]
        else:
            resolved[address] = [
                replace(each, error=timed_out) if each.error and each.lookup else each
                for each in endpoints_of(address, lookups, lookup)
            ]
    return resolved


def open_socket(address: str, timeout_s: float) -> socket.socket:
    """Connect to the first endpoint of "host:port" that accepts. Raises OSError or ValueError.

    Discovery has usually just resolved the name, so a connection does not wait for a slow lookup again.
    Endpoints that have timed out come last, because reaching one replica through a load balancer takes many
    connections, and each would wait at a silent address again.
    """
    is_cached = _lookups_of(os.getpid()).is_cached(parse_address(address)[0])
    endpoints = resolve_addresses([address], LOOKUP_WAIT_S if is_cached else SLOW_LOOKUP_S)[address]
    *others, last = sorted(endpoints, key=lambda endpoint: endpoint in _timed_out)
    for endpoint in others:
        try:
            return _connect(endpoint, timeout_s)
        except OSError:
            continue
    if last.error is not None:
        raise last.error
    return _connect(last, timeout_s)


def _connect(endpoint: Endpoint, timeout_s: float) -> socket.socket:
    _timed_out.discard(endpoint)
    try:
        return sockets.connect_blocking(endpoint.host, endpoint.port, timeout_s)
    except TimeoutError:
        if len(_timed_out) >= HOSTS_MAX:
            _timed_out.clear()
        _timed_out.add(endpoint)
        raise


@functools.cache
def _lookups_of(process_id: int) -> Lookups[_Lookup]:
    """Return a process's lookups. A forked child needs its own, because it inherits no threads."""
    return Lookups(_start_lookup)


def _start_lookup(host: str) -> _Lookup:
    try:
        ipaddress.ip_address(host)
    except ValueError:
        return start_thread(lambda: ip_addresses(socket.getaddrinfo(host, None, type=socket.SOCK_STREAM)))
    found: _Lookup = concurrent.futures.Future()
    found.set_result([host])
    return found
