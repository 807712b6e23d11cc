"""Tuning knobs: production constants, such as batch sizes and limits, that a scenario may override.

Runs are short, so with production values almost nothing is split into chunks and no limit is reached. Some
seeds therefore use small values.

Invariants:
  1. Every invariant holds for any value of these constants that is at least 1.
  2. The original values are restored after a run.
"""

from collections.abc import Iterator, Mapping
from contextlib import ExitStack, contextmanager
from types import ModuleType
from typing import Final, NamedTuple
from unittest import mock

from raftcoord.client.net import connection as client_link
from raftcoord.client.reads import follower_reads
from raftcoord.client.session import dispatcher, feeds, keepalive, send_queue, state
from raftcoord.machine import (
    context,
    frozen_list,
    machine,
    object_kind,
    reader_quota,
    session,
    session_cleanup,
    sharded_dict,
    snapshot,
    sorted_list,
    table,
    wait_queue,
)
from raftcoord.machine import serving as serving_budget
from raftcoord.members import address_book
from raftcoord.objects.client import pipeline_sender
from raftcoord.objects.lock import state as locks
from raftcoord.objects.queue import options
from raftcoord.objects.queue.handles import declarations
from raftcoord.objects.queue.replica import chunked_deque, multi_queue, parking, queue, serving, storage
from raftcoord.objects.store import state as store
from raftcoord.objects.topic import state as topics
from raftcoord.peers import peer_link, transport
from raftcoord.raft import applier, compaction, read_index, replication
from raftcoord.server.admin import backup
from raftcoord.server.api import deferred_watches, pushes, read_barrier, reads, retries
from raftcoord.server.config.settings import Limits
from raftcoord.server.leader import session_expiry
from raftcoord.server.net import backlog, connection, usage
from raftcoord.server.proposals import apply_cost, batcher, inflight_window
from raftcoord.storage.journal import journal, memory_log
from raftcoord.storage.snapshot import store as snapshot_store
from simulator.kinds import store as store_model
from simulator.kinds import topic as topic_model
from simulator.model import limits
from simulator.model import store as model


class Bound(NamedTuple):
    """A tunable constant, the small values that seeds draw from, and the modules that have a copy of it."""

    module: ModuleType
    constant: str
    small: tuple[int, ...]
    copies: tuple[ModuleType, ...] = ()


BOUNDS: Final[dict[str, Bound]] = {
    # server
    "reads_pending": Bound(read_barrier, "READS_PENDING_MAX", (2, 5)),
    "batch_bytes": Bound(batcher, "BATCH_BYTES_MAX", (1, 300)),
    "batch_cost_us": Bound(batcher, "BATCH_COST_US_MAX", (1, 100)),
    "crowd_waiters": Bound(apply_cost, "CROWD_WAITERS", (0,)),
    "backlog_slice_ms": Bound(backlog, "SLICE_MS", (0,)),  # computation takes no simulated time
    "queued_frame_bytes": Bound(connection, "QUEUED_BYTES_MAX", (1, 100)),
    "usage_clients": Bound(usage, "CLIENTS_MAX", (2,)),
    "read_answers_bytes": Bound(connection, "READ_ANSWERS_BYTES_MAX", (1, 100)),
    "reads_of_turn_bytes": Bound(connection, "READS_OF_TURN_BYTES_MAX", (1, 100)),
    "write_buffer_high_bytes": Bound(connection, "WRITE_BUFFER_HIGH_BYTES", (1, 1000)),
    "expiries_per_command": Bound(session_expiry, "EXPIRIES_PER_COMMAND_MAX", (1,)),
    "subscribers_per_connection": Bound(reads, "WAITS_MAX", (1, 2)),
    "subscribers_in_all": Bound(reads, "WAITS_IN_ALL_MAX", (1, 3)),
    "watch_burst": Bound(deferred_watches, "BURST_WATCHES", (0, 1)),
    "watches_deferred": Bound(deferred_watches, "DEFERRED_MAX", (1, 2)),
    "replicated_retry_bytes": Bound(retries, "REPLICATED_BYTES_MAX", (0, 100)),
    # consensus and machine
    "unreported_part_bytes": Bound(peer_link, "UNREPORTED_BYTES_MAX", (0, 100)),
    "append_window_bytes": Bound(replication, "WINDOW_BYTES_MAX", (1, 3000)),
    "append_entries": Bound(replication, "APPEND_ENTRIES", (1, 3)),
    "read_rounds": Bound(read_index, "ROUNDS_MAX", (1, 2)),
    "addresses_told": Bound(address_book, "TOLD_MAX", (2,)),
    "replayed_commands": Bound(compaction, "REPLAYED_COMMANDS_MAX", (1, 20)),
    "apply_slice": Bound(applier, "SLICE_S", (-1,)),  # one entry per slice
    "expiries_per_batch": Bound(machine, "EXPIRIES_PER_BATCH_MAX", (1, 2, 3), (model,)),
    "served_per_batch": Bound(serving_budget, "SERVED_PER_BATCH_MAX", (0, 1, 2)),
    "released_per_batch": Bound(session_cleanup, "RELEASED_PER_BATCH_MAX", (1, 2), (model,)),
    "admitted_per_batch": Bound(parking, "ADMITTED_PER_BATCH_MAX", (1, 2), (storage, limits)),
    "leftovers_per_batch": Bound(parking, "LEFTOVERS_PER_BATCH_MAX", (1, 2), (storage, limits)),
    "large_answer_bytes": Bound(context, "LARGE_ANSWER_BYTES", (1, 100), (limits,)),
    "readers_room_bytes": Bound(reader_quota, "ROOM_BYTES_MIN", (1, 5000)),
    "retry_delay": Bound(options, "RETRY_DELAY_MS_MAX", (1, 100, 1500), (limits,)),
    "snapshot_slice_parts": Bound(snapshot, "_PARTS_PER_SLICE_MAX", (1, 5)),
    "run_block_values": Bound(sorted_list, "BLOCK_VALUES_MAX", (2, 5)),
    "table_new_names": Bound(table, "NEW_NAMES_MAX", (1, 3)),
    "table_unsharded_keys": Bound(sharded_dict, "UNSHARDED_KEYS_MAX", (1, 3)),
    "table_chunk_keys": Bound(sharded_dict, "CHUNK_KEYS_MAX", (1, 3)),
    "queue_chunk_values": Bound(chunked_deque, "CHUNK_VALUES_MAX", (1, 3)),
    "snapshot_copied_values": Bound(frozen_list, "COPIED_VALUES_MAX", (1, 3)),
    "watch_changes_values_bytes": Bound(store, "_CHANGES_BYTES_MAX", (1, 30)),
    "topic_read_bytes": Bound(topics, "READ_BYTES_MAX", (1, 100), (topic_model,)),
    # client
    "client_buffer_bytes": Bound(client_link, "WRITE_BUFFER_BYTES_MAX", (1, 500)),
    "client_unsent": Bound(send_queue, "UNSENT_MAX", (1, 3)),
    "client_waits": Bound(dispatcher, "REGISTERED_MAX", (1, 2)),
    "client_confirmations": Bound(state, "CONFIRM_BACKLOG_MAX", (1, 3)),
    "client_confirmed_bytes": Bound(state, "CONFIRM_BACKLOG_BYTES_MAX", (1, 30)),
    "client_options_accepted": Bound(declarations, "ACCEPTED_MAX", (1,)),
    "client_newest_reads": Bound(follower_reads, "NEWEST_MAX", (1, 3)),
    "client_keep_alives": Bound(keepalive, "_KEEP_ALIVES_OPEN_MAX", (1, 2)),
}

# Limits that make the store reject calls. `model/limits.py` checks when a rejection is allowed.
STORE_BOUNDS: Final[dict[str, Bound]] = {
    "sessions": Bound(machine, "SESSIONS_MAX", (1, 2), (limits,)),  # plus one per client
    "objects_of_a_kind": Bound(object_kind, "OBJECTS_PER_KIND_MAX", (1, 2), (limits,)),
    "sequences_of_a_session": Bound(session, "OPEN_SEQUENCES_MAX", (4, 8), (limits,)),
    "waiters_of_an_object": Bound(wait_queue, "WAITERS_PER_OBJECT_MAX", (1, 2), (context, limits)),
    "holds_of_a_session": Bound(context, "HOLDS_PER_SESSION_MAX", (1, 3), (limits,)),
    "holders_of_an_object": Bound(serving, "HOLDERS_MAX", (1, 2), (locks, limits)),
    "items_of_a_queue": Bound(queue, "QUEUE_ITEMS_MAX", (3, 5), (limits,)),
    "items_of_a_drain": Bound(queue, "BATCH_ITEMS_MAX", (1, 3), (limits,)),
    "places_in_several_lines": Bound(multi_queue, "PLACES_MAX", (6, 18), (limits,)),
    "keys_taken_once": Bound(queue, "ONCE_KEYS_MAX", (1, 2), (limits,)),
    "bytes_of_a_get": Bound(queue, "GET_BYTES_MAX", (1, 30), (limits,)),  # plus the largest item
    # Exceeding these limits closes the connection.
    "bytes_unread_by_clients": Bound(connection, "WRITE_BUFFER_BYTES_MAX", (1, 5000)),
    "bytes_unread_by_peers": Bound(peer_link, "WRITE_BUFFER_BYTES_MAX", (1, 5000)),
}

# Only for directed scenarios: other runs have too few names to reach these limits.
RARE_BOUNDS: Final[dict[str, Bound]] = {
    "list_entries": Bound(store, "_ENTRIES_MAX", (1, 2), (store_model,)),
}

# Only for the directed scenario that uses pipelines.
PIPELINE_BOUNDS: Final[dict[str, Bound]] = {
    "pipeline_writes": Bound(pipeline_sender, "WRITES_MAX", (1, 8)),
    "pipeline_bytes": Bound(pipeline_sender, "BYTES_MAX", (1, 300)),
    "pipeline_request_writes": Bound(pipeline_sender, "REQUEST_WRITES_MAX", (1, 5)),
    "pipeline_request_bytes": Bound(pipeline_sender, "REQUEST_BYTES_MAX", (1, 200)),
}

# Only for the directed scenario whose subscribers keep up with their topics.
PUSH_BOUNDS: Final[dict[str, Bound]] = {
    "push_bytes": Bound(pushes, "PUSH_BYTES_MAX", (1, 20)),
    "step_pushes": Bound(pushes, "STEP_PUSHES_MAX", (1, 2)),
    "client_feeds": Bound(feeds, "FEEDS_MAX", (1,)),
}

# Replica configuration limits, as (setting, small values). A seed adds its largest command to the byte limit
# and one connection per client, so that every call can be served. The TTL limits are derived from the TTLs
# that the clients request.
REPLICA_LIMITS: Final[dict[str, tuple[str, tuple[int, ...]]]] = {
    "replica_requests_in_flight": ("in_flight_max", (1, 3)),
    "replica_pending_bytes": ("pending_bytes_max", (1, 300)),
    "replica_connections": ("connections_max", (1, 3)),
    "replica_ttl_ms_max": ("session_ttl_ms_max", ()),
    "replica_ttl_ms_min": ("session_ttl_ms_min", ()),
}

_ALL_BOUNDS: Final = BOUNDS | STORE_BOUNDS | RARE_BOUNDS | PIPELINE_BOUNDS | PUSH_BOUNDS

TUNABLE: Final[dict[str, tuple[ModuleType, str]]] = {
    "batches_in_flight": (inflight_window, "BATCHES_IN_FLIGHT_MAX"),
    "batch_commands": (batcher, "BATCH_COMMANDS_MAX"),
    "append_bytes": (replication, "APPEND_BYTES"),
    "append_window": (replication, "WINDOW"),
    "journal_batch_bytes": (journal, "BATCH_BYTES_MAX"),
    "snapshot_slice_bytes": (snapshot, "_SLICE_BYTES"),
    "snapshot_write_bytes": (snapshot_store, "_WRITE_BYTES"),
    "snapshot_yield_bytes": (snapshot_store, "_YIELD_BYTES"),
    "snapshot_chunks_in_flight": (replication, "CHUNKS_IN_FLIGHT"),
    "backup_piece_bytes": (backup, "PIECE_BYTES"),
    "strangers_at_once": (transport, "STRANGERS_MAX"),
    "client_requests_in_flight": (send_queue, "IN_FLIGHT_MAX"),
    "client_confirmations_listed": (state, "LISTED_MAX"),
    **{name: (bound.module, bound.constant) for name, bound in _ALL_BOUNDS.items()},
}


@contextmanager
def tuned(values: Mapping[str, int]) -> Iterator[None]:
    """Override constants for the duration of the block. Raises KeyError for an unknown knob."""
    copies = {name: bound.copies for name, bound in _ALL_BOUNDS.items()}
    with ExitStack() as stack:
        for name, value in values.items():
            if name in REPLICA_LIMITS:
                continue
            module, constant = TUNABLE[name]
            for place in (module, *copies.get(name, ())):
                stack.enter_context(mock.patch.object(place, constant, value))
        # Fork detection relies on this bound. A needless forked copy fails the check of a replica's files.
        in_flight_max = inflight_window.BATCHES_IN_FLIGHT_MAX
        stack.enter_context(mock.patch.object(memory_log, "UNCOMMITTED_COMMANDS_MAX", in_flight_max))
        yield


def replica_limits(values: Mapping[str, int]) -> Limits:
    """Return the replica `Limits` that these knobs select."""
    chosen = {REPLICA_LIMITS[name][0]: value for name, value in values.items() if name in REPLICA_LIMITS}
    return Limits(**chosen)
