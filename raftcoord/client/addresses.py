"""Addresses of replicas as users write them: "host:port,host:port".

Pure, except that it reads one environment variable, and remembers addresses that replicas report.
"""

from __future__ import annotations

import contextlib
import os
from collections.abc import Callable, Iterable
from typing import Any, Final, NamedTuple, TypeAlias

from raftcoord.protocol.addresses import join_address, parse_address

Addresses: TypeAlias = tuple[str, ...]

ADDRESS_ENVIRONMENT: Final = "RAFTCOORD_ADDRESS"
PORT_DEFAULT: Final = 7400
ADDRESSES_MAX: Final = 100


def parse_addresses(address: str | Iterable[str]) -> Addresses:
    """Return the distinct addresses in a text or an iterable of texts, in order, as "host:port".

    Raises:
        TypeError: it is neither.
        ValueError: there is none, there are too many, or one of them is not an address.
    """
    parts = address.split(",") if isinstance(address, str) else address
    parts = list(parts) if isinstance(parts, Iterable) else [parts]
    if not all(isinstance(part, str) for part in parts):
        raise TypeError("addresses are texts such as 'host:7400,host:7400'")
    addresses: dict[str, None] = {}
    for part in parts:
        if part.strip():
            addresses[join_address(*parse_address(part.strip(), PORT_DEFAULT))] = None
    if not addresses:
        raise ValueError("no address given; write for example 'host:7400,host:7400,host:7400'")
    if len(addresses) > ADDRESSES_MAX:
        raise ValueError(f"{len(addresses)} addresses are over the limit of {ADDRESSES_MAX}")
    return tuple(addresses)


class Learned(NamedTuple):
    """What replicas told a client, for others that are to use the same cluster: see `KnownReplicas`."""

    addresses: Addresses = ()
    cluster: str = ""


NOTHING_LEARNED: Final = Learned()


class KnownReplicas:
    """Where the replicas of one cluster listen for clients.

    Replicas tell which ones there are now. So a client that runs for long finds the cluster also when all the
    replicas of its configuration were replaced.

    Args:
        look: returns where the cluster of a client without an address is now, or None; None if the user gave
            the addresses.
        is_foreign: whether another user of this machine listens on a port; only with `look`.

    Attributes:
        given: the addresses that the user gave, or that `look` found; those that answer are tried first.
        cluster: its identity; empty if it has none, or none was met yet. Other clusters refuse the client.
        is_met: whether a replica has confirmed that. Else it comes from a pickle, which may be older than the
            cluster.
    """

    def __init__(
        self,
        seeds: Iterable[str],
        discover: Callable[[], str | None] | None = None,
        is_foreign: Callable[[int], bool] = lambda port: False,
    ) -> None:
        self._discover = discover
        self.is_foreign = is_foreign
        self.seeds: Addresses = tuple(seeds)
        self._advertised: Addresses = ()
        self.cluster = ""
        self.is_confirmed = False
        self._newest_session = 0

    def __repr__(self) -> str:
        return f"<KnownReplicas given={','.join(self.seeds)} told={','.join(self._advertised)}>"

    @property
    def all(self) -> Addresses:
        """Every address, once."""
        return tuple(dict.fromkeys((*self.seeds, *self._advertised)))

    @property
    def learned(self) -> Learned:
        """What only replicas told."""
        return Learned(
            tuple(address for address in self._advertised if address not in self.seeds), self.cluster
        )

    def add(self, learned: Learned) -> None:
        """Remember what another client of this cluster had learned, until a replica tells more."""
        self._advertised = tuple(dict.fromkeys((*learned.addresses, *self._advertised)))[:ADDRESSES_MAX]
        self.cluster = self.cluster or learned.cluster

    def rediscover(self) -> None:
        """No replica answers: go where the cluster is now, unless the user gave the addresses.

        As long as the old cluster runs, this finds no other one.
        """
        found = self._discover() if self._discover is not None else None
        if found is not None and parse_addresses(found) != self.seeds:
            self.seeds, self._advertised, self.cluster = parse_addresses(found), (), ""

    def confirm_cluster(self, cluster: str, session: int) -> bool:
        """A replica that leads has attached a session. Return whether its cluster is no older one.

        A cluster without an identity may be any other one, whose sessions tell nothing.
        """
        if cluster and cluster == self.cluster and session < self._newest_session:
            return False
        self.cluster, self.is_confirmed, self._newest_session = cluster, True, session
        return True

    def update_advertised(self, advertised: Any) -> None:
        """Remember the list of a replica in place of the one before; ignore one that is malformed."""
        if isinstance(advertised, list) and 0 < len(advertised) <= ADDRESSES_MAX:
            with contextlib.suppress(TypeError, ValueError):
                self._advertised = parse_addresses(advertised)


def address_from_environment() -> str | None:
    """Return the value of RAFTCOORD_ADDRESS, or None if it is unset or blank."""
    return os.environ.get(ADDRESS_ENVIRONMENT, "").strip() or None
