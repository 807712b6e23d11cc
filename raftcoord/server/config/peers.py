"""Parses peer lists, in a syntax that lets all replicas share one configuration.

"r1=host1:7401, r2=host2:7401" names each replica. A replica without a name is named after its host:
"raftcoord-{0..2}.raftcoord:7401" defines raftcoord-0, raftcoord-1 and raftcoord-2.
"""

import ipaddress
import re
from collections.abc import Iterable, Iterator, Mapping
from typing import Final

from raftcoord.protocol.addresses import parse_address

RANGE_MAX: Final = 100
_RANGE: Final = re.compile(r"\{(\d{1,9})\.\.(\d{1,9})\}", re.ASCII)


def expand_ranges(text: str) -> Iterator[str]:
    """Expand numeric ranges in lockstep: "r{1..2}=h{1..2}:7" yields "r1=h1:7" and "r2=h2:7".

    Raises:
        ValueError: the ranges differ in length, are descending, or are longer than `RANGE_MAX`.
    """
    ranges = [(int(first), int(last), len(first)) for first, last in _RANGE.findall(text)]
    counts = {last - first + 1 for first, last, _ in ranges} or {1}
    if len(counts) > 1 or not 0 < max(counts) <= RANGE_MAX:
        raise ValueError(f"{text!r:.100} has an invalid range; write {{1..3}} for the numbers 1, 2 and 3")
    for step in range(max(counts)):
        numbers = iter([f"{first + step:0{width}d}" for first, _, width in ranges])
        yield _RANGE.sub(lambda _, numbers=numbers: next(numbers), text)  # type: ignore[misc]


def parse_peers(parts: Iterable[str]) -> dict[str, str]:
    """Parse peer specifications into a map from replica name to address.

    Raises:
        ValueError: a specification is malformed, or a name occurs twice.
    """
    peers: dict[str, str] = {}
    for part in parts:
        for each in expand_ranges(part.strip()):
            name, equals, address = each.partition("=")
            if not equals:
                name, address = _short_hostname(each), each
            if not name or not address:
                raise ValueError(f"{each!r:.100} is not NAME=HOST:PORT")
            if name in peers:
                raise ValueError(f"{name!r} occurs twice")
            peers[name] = address
    return peers


def _short_hostname(address: str) -> str:
    """Return the first label of the address's hostname; "" for an IP address or an invalid address."""
    try:
        host, _ = parse_address(address)
    except ValueError:
        return ""
    try:
        ipaddress.ip_address(host)
    except ValueError:
        return host.partition(".")[0]
    return ""


def find_peer_on_host(host: str, peers: Mapping[str, str]) -> str | None:
    """Return the name of the only peer on `host`, or None if there is not exactly one."""
    host = host.lower()
    addresses = {name: address.lower() for name, address in peers.items()}
    full_matches = [name for name, address in addresses.items() if address.rpartition(":")[0] == host]
    short_matches = [
        name for name, address in addresses.items() if _short_hostname(address) == host.partition(".")[0]
    ]
    return next((matches[0] for matches in (full_matches, short_matches) if len(matches) == 1), None)
