"""Deliberately broken variants of the production code: the simulator must catch each of them.

Each is one small patch of a method, applied as a context manager, so that what the checks are worth can be
measured: `find_broken.py` says how many seeds each one takes, and by which invariant it is caught.

    durability          what is on the disk when it is said to be
    healing             damage, and what is promised after it
    replication         logs, answers and the commit index
    elections           votes and leadership
    snapshots           writing, sending and installing them, and what is in them
    cluster_variants    releases side by side, and replicas that compare their states
    members             who counts, and whose folder may be used
    encryption          who is believed if somebody is in between
    machine_variants    sessions, waits, queues, variables
    lock_variants       locks of all classes
    queue_variants      claims, retries, delays, keys and options of queues
    object_variants     the other kinds of objects, and what goes by time
    gateway             what clients are told by a replica: reads, keep-alives, expiry
    client              what a client makes of it
    handles             subscriptions, re-entrant locks, updates
    readers             lists, watched folders, and looks at any replica
    commands            the command line, and the tools of operators
    dask_variants       the objects of Dask
    threads             synchronous objects, and threads that are interrupted
    recipes             elections, schedules and services
    limits              rate limits
    schedules           what is due
    together            transactions, and lists of items
    late                what clients are told too late
    backups             backups, and the clusters that begin with them
    leftovers           what is still there when all work is done
    room                a full store, and full disks

A variant that breaks nothing that anybody could observe is worth nothing, and is not here.
"""

from __future__ import annotations

from broken import (
    backups,
    client,
    cluster_variants,
    commands,
    dask_variants,
    durability,
    elections,
    encryption,
    gateway,
    handles,
    healing,
    leaks,
    limits,
    liveness,
    lock_variants,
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
from broken.registry import VARIANTS, Variant, patched, variant

__all__ = [
    "VARIANTS",
    "Variant",
    "backups",
    "client",
    "cluster_variants",
    "commands",
    "dask_variants",
    "durability",
    "elections",
    "encryption",
    "gateway",
    "handles",
    "healing",
    "leaks",
    "limits",
    "liveness",
    "lock_variants",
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
