"""The cluster id shown to operators, derived from the identities of the initial members.

A restored cluster may have the original's addresses, names and data, and it keeps the identity that clients
check. Only the identities of its initial members (`founders`) differ.
"""

import zlib
from collections.abc import Mapping


def cluster_id(founders: Mapping[str, str]) -> str:
    """Return the short cluster id, or "unknown" if the initial members are not known."""
    if not founders:
        return "unknown"
    identities = "\n".join(sorted(founders.values()))
    return f"{zlib.crc32(identities.encode()):08x}"


def describe_cluster(founders: Mapping[str, str]) -> str:
    """Return the cluster id followed by the names of the initial members."""
    names = f" (initial members: {', '.join(sorted(founders))})" if founders else ""
    return cluster_id(founders) + names
