"""Bugs planted in replicas and clients, to show that the suite detects them.

Short runs miss three kinds of bug that the simulation catches: reads that skip the quorum round (a leader
without a quorum steps down before its successor is elected), responses sent just before the sync that they
depend on, and anything that a client loses in the few milliseconds between two calls.
"""

from collections.abc import Iterator
from contextlib import AbstractContextManager, contextmanager, nullcontext
from importlib import import_module
from typing import Final

from jepsen_tests.settings import NO_IDEMPOTENCY_KEYS, NO_READINESS_DELAY, UNACKNOWLEDGED_RENEWALS, Settings

DETECTED_BUGS: Final = (  # (bug, workload, nemeses, seconds, seed)
    ("no_dedupe", "register", ("partition",), 10, 23),
    ("fsync_skipped", "register", ("power",), 10, 1),
    ("lock_released_twice", "lock", (), 8, 1),
    ("fencing_is_off", "fenced", (), 16, 1),
    ("cache_age_counts_from_response", "cached", (), 8, 1),
    ("reader_beside_writer", "rwlock", (), 8, 1),
    ("semaphore_overbooked", "semaphore", (), 8, 1),
    ("latch_forgotten_when_open", "barrier", (), 8, 1),
    ("barrier_calls_no_roll", "barrier", (), 12, 1),
    ("cancel_overtakes_its_wait", "barrier", ("pause",), 10, 1),
    ("cancel_overtakes_its_wait", "register", ("pause",), 10, 1),
    ("cancelled_wait_stays_queued", "queue", (), 8, 1),
    ("deduplication_window_ignored", "queue", (), 20, 1),
    ("prefetch_acknowledges_early", "queue", (), 8, 1),
    ("groups_ignore_priorities", "batches", (), 8, 1),
    ("pool_calls_lose_fences", "groups", (), 8, 1),
    ("group_slot_doubled", "groups", (), 8, 1),
    ("group_retry_overtaken", "groups", (), 8, 1),
    ("snooze_is_overtaken", "groups", (), 8, 1),
    ("rejected_item_is_retried", "groups", (), 8, 1),
    ("skipped_item_is_lost", "groups", (), 8, 1),
    ("pipeline_continues_after_timeout", "pipeline", (), 8, 1),
    ("waiting_calls_consume_no_permits", "limit", (), 8, 1),
    ("offset_advances_before_delivery", "topic", (), 8, 1),
    ("transaction_overwrites", "lists", (), 8, 1),
    ("fired_runs_forgotten", "schedule", ("kill",), 12, 5),
    ("fencing_tokens_repeat", "election", (), 8, 1),
    ("reader_beside_writer", "mixed", (), 15, 1),
    ("backup_uses_stale_snapshot", "register", ("backups",), 15, 1),
    ("restore_continues_counter", "lock", ("backups",), 10, 12),
    ("removed_token_keeps_sessions", "register", ("tokens",), 20, 1),
    ("sequential_boot_ids", "register", ("folders",), 20, 2),
    ("full_disk_exits_process", "register", ("full",), 12, 1),
    ("vote_floor_ignored_after_corruption", "register", ("damage",), 20, 7),
    (NO_IDEMPOTENCY_KEYS, "register", ("gateways",), 8, 1),
    (NO_IDEMPOTENCY_KEYS, "queue", ("gateways",), 8, 1),
    (NO_READINESS_DELAY, "lock", ("rollout",), 10, 1),
    (UNACKNOWLEDGED_RENEWALS, "busy", (), 25, 1),
)


def planted_runs() -> list[Settings]:
    """Return runs that must all be INVALID, at least one for each workload."""
    return [
        Settings(workload=workload, nemesis=nemesis, time_limit_s=seconds, seed=seed, variant=bug)
        for bug, workload, nemesis, seconds, seed in DETECTED_BUGS
    ]


def plant_bug(name: str) -> AbstractContextManager[None]:
    """Return a context manager that plants a bug from tests/simulation/broken, or none if `name` is empty."""
    if name in ("", NO_IDEMPOTENCY_KEYS, NO_READINESS_DELAY):  # the suite plants these itself
        return nullcontext()
    if name == UNACKNOWLEDGED_RENEWALS:
        return _start_broken_keepers()
    patch: AbstractContextManager[None] = import_module("tests.simulation.broken").VARIANTS[name].apply()
    return patch


@contextmanager
def _start_broken_keepers() -> Iterator[None]:
    from unittest import mock  # it would slow every client's start

    from raftcoord.runtime.posix.companion import Companion

    start = Companion.start
    with mock.patch.object(
        Companion, "start", lambda self, module, *more: start(self, "jepsen_tests.broken_keeper", *more)
    ):
        yield
