"""Deliberately broken variants of the production code, each of which the simulator must catch.

A variant is a small patch, applied as a context manager. Variants measure how effective the checkers are:
`find_broken.py` reports how many seeds each one needs and which invariant catches it.

    durability          fsync and crash recovery
    healing             corruption, repair and the vote floor
    log_end             guessing where a damaged log ended
    replication         appends, acknowledgements and the commit index
    pipeline            several batches in flight
    elections           votes and leadership
    snapshots           writing, transfer, installation and contents
    cluster_variants    mixed releases and the corruption check
    members             quorums, membership changes and rollback detection
    encryption          protection against a man in the middle
    token_variants      token revocation and session ownership
    machine_variants    sessions, waits, queues and variables
    lock_variants       all lock classes
    queue_variants      claims, retries, delays, deduplication keys and options
    object_variants     the other object kinds, and expiry
    frontend            the server side of reads, keep-alives and session expiry
    client              the client side of retries, grants and sessions
    client_pipelines    batching and error handling in `client.pipeline()`
    handles             subscriptions, reentrant locks and updates
    readers             listings, watches and stale reads
    commands            the CLI and the admin tools
    dask_variants       the Dask objects
    threads             the synchronous API and interrupted threads
    recipes             elections, schedules and services
    limits              rate limits
    schedules           scheduled runs
    transactions        transactions and queue listings
    liveness            late notifications
    backups             backup and restore
    leaks               resources still held when the cluster is idle
    quota               a full store and full disks

Variants without an observable effect do not belong here.
"""

from __future__ import annotations

from tests.simulation.broken import (
    backups,
    client,
    client_pipelines,
    cluster_variants,
    commands,
    dask_variants,
    durability,
    elections,
    encryption,
    frontend,
    handles,
    healing,
    leaks,
    limits,
    liveness,
    lock_variants,
    log_end,
    machine_variants,
    members,
    object_variants,
    pipeline,
    queue_variants,
    quota,
    readers,
    recipes,
    replication,
    schedules,
    snapshots,
    threads,
    token_variants,
    transactions,
)
from tests.simulation.broken.registry import VARIANTS, Variant, patched, variant

__all__ = [
    "VARIANTS",
    "Variant",
    "backups",
    "client",
    "client_pipelines",
    "cluster_variants",
    "commands",
    "dask_variants",
    "durability",
    "elections",
    "encryption",
    "frontend",
    "handles",
    "healing",
    "leaks",
    "limits",
    "liveness",
    "lock_variants",
    "log_end",
    "machine_variants",
    "members",
    "object_variants",
    "patched",
    "pipeline",
    "queue_variants",
    "quota",
    "readers",
    "recipes",
    "replication",
    "schedules",
    "snapshots",
    "threads",
    "token_variants",
    "transactions",
    "variant",
]
