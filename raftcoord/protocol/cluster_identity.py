"""How operators tell clusters apart: by the identities of the replicas with which each one began.

A restored cluster may have the addresses, the names and the data of the old one, and it has the identity that
clients check. Only its founders are others.
"""

from __future__ import annotations

import zlib
from collections.abc import Mapping


def cluster_id(founders: Mapping[str, str]) -> str:
    """Return a short text by which people tell clusters apart; "unknown" without founders."""
    if not founders:
        return "unknown"
    identities = "\n".join(sorted(founders.values()))
    return f"{zlib.crc32(identities.encode()):08x}"


def describe_cluster(founders: Mapping[str, str]) -> str:
    """Return a cluster's id, and the names with which it began."""
    names = f" (began with {', '.join(sorted(founders))})" if founders else ""
    return cluster_id(founders) + names
