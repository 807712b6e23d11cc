"""Access to the private state of replicas and state machines, for the simulation's checkers.

The probes that the chaos fixture needs too are in `raftcoord/testing/raft_checks/probe.py`.
"""

from collections import OrderedDict
from collections.abc import Callable, Iterator
from contextlib import AbstractContextManager
from typing import Any
from unittest import mock

from raftcoord.machine import Machine
from raftcoord.machine.context import Context
from raftcoord.machine.outcome import BEHIND
from raftcoord.machine.sizes import size_of_stored
from raftcoord.machine.wait_queue import Waiter
from raftcoord.members.membership import Membership
from raftcoord.server.replica import ReplicaServer
from raftcoord.storage.journal.segment import segment_name
from raftcoord.testing.raft_checks.probe import EngineView


def watch_reactivation(view: EngineView, on_reactivated: Callable[[str], None]) -> None:
    """Call `on_reactivated(boot_id)` when a previously active replica becomes active again."""
    boot_history, elections = view.engine._recovered.boot_history, view.engine._elections
    begin = elections.activate

    def watched_begin() -> None:
        if boot_history._was_bootstrapped:
            on_reactivated(boot_history.boot_id)
        begin()

    setattr(elections, "activate", watched_begin)  # noqa: B010


def needed_files(view: EngineView) -> set[str]:
    """Return the paths of the journal segments from the first entry onwards, and of the latest snapshot."""
    journal, latest = view.engine._journal, view.engine._recovered.store.latest
    first, last = journal._log.first_segment() or 0, journal._files._active.number
    full = {f"{journal._directory}/{segment_name(number)}" for number in range(first, last)}
    return {*view.journal_ends(), *full, *([] if latest is None else [latest.path])}


def is_corruption_harmless(server: ReplicaServer, path: str) -> bool:
    """Whether `path` is a journal segment on which no vote or acknowledgment depends.

    A retired segment is never read again, and a replica that is not bootstrapped has never been active.
    """
    found = server._engine._recovered
    if not found.bootstrap.is_bootstrapped:
        return path.startswith(f"{found.directory.journal_directory}/")
    return path in server._engine._journal._files._retired


def members_of(server: ReplicaServer) -> tuple[str, Membership, bool]:
    """Return the replica's id, its latest configuration, and whether it knows that to be committed."""
    found = server._engine._recovered
    return (
        found.directory.id,
        found.membership_log.newest,
        found.membership_log.index <= found.journal.commit_index,
    )


def counted_voter_sets(server: ReplicaServer) -> list[frozenset[str]]:
    """Return the voter sets that a replica uses for elections and for replication; [] before bootstrap."""
    engine = server._engine
    if not engine._recovered.bootstrap.is_announced:
        return []
    own = [engine._recovered.directory.id] if engine._elections.is_voter else []
    others = [node.id for node in engine._core.otherNodes], engine._replication._voters
    return [frozenset([*own, *each]) for each in others]


def answerable_subscriptions(server: ReplicaServer) -> list[object]:
    """Return the subscriber requests that are still waiting although a response is available."""
    follow = server._machine.follower_query
    return [
        wait for wait in server.frontend.subscribers._waits if follow(wait.operation) not in (None, BEHIND)
    ]


def answerable_deferred_watches(server: ReplicaServer) -> list[object]:
    """Return the watches that are still deferred although their variable has changed."""
    deferred = server.frontend.deferred_watches.by_connection.values()
    return [request for request, _ in deferred if server._machine.query(request.operation) is not None]


def with_postponed_waits() -> AbstractContextManager[object]:
    """Make every machine note its `postponed_waits`, which no result shows."""
    postpones_check = Context.postpones_check

    def noting(context: Context, waiter: Waiter) -> bool:
        if is_postponed := postpones_check(context, waiter):
            vars(context).setdefault("postponed", {})[waiter.session, waiter.sequence] = context.applied
        return is_postponed

    return mock.patch.object(Context, "postpones_check", noting)


def postponed_waits(machine: Machine) -> set[tuple[int, int]]:
    """Return (session, sequence) of each wait whose token check the last batch has postponed."""
    context = machine._context
    return {key for key, applied in vars(context).get("postponed", {}).items() if applied is context.applied}


def untracked_deadlines(machine: Machine) -> list[object]:
    """Return the objects whose deadline differs between the index by name and the order of expiry."""
    untracked: list[object] = []
    for deadlines in (machine._context.deadlines, machine._context.delays):
        by_name = {entry for shard in filter(None, deadlines._shards) for entry in shard.values()}
        untracked += [key for _, _, key in by_name.symmetric_difference(deadlines._entries)]
    return untracked


def state_of(machine: Machine) -> list[Any]:
    """Return a state machine's complete state in order, without disturbing a snapshot in progress.

    Wait queues are inspected directly, because their snapshot form could have a different order. Derived
    state is included too, because a restore must rebuild it identically.
    """
    context = machine._context
    values: list[Any] = [
        machine.now_ms,
        context.number,
        context.waiter_count,
        sorted(context.metadata.items()),
    ]
    values += [context.deadlines.all(), context.delays.all(), sorted(machine._by_nonce.items())]
    values += [record.fields() for record in context.serving.snapshot_objects()]
    for session in context.sessions.values():
        values += [session.fields(), sorted(session.holds), sorted(session.waits)]
        values += session.origin.fields() if session.origin else []
    for kind in machine._kinds:
        values.append([item.fields() for item in kind.snapshot_objects()])
        values.append(
            [list(wait_queue) for item in kind.snapshot_objects() for wait_queue in _wait_queues_of(item)]
        )
    return values


def size_of_store(machine: Machine) -> int:
    """Compute the size of the store in bytes with a full scan."""
    stored: list[Any] = [
        *machine._context.sessions.values(),
        *(session.origin for session in machine._context.sessions.values() if session.origin),
        *machine.tokens.snapshot_objects(),
        *machine._context.tombstones.snapshot_objects(),
        *(item for kind in machine._kinds for item in kind.snapshot_objects()),
    ]
    woken_bytes = sum(waiter.size_bytes for waiter in machine._context.serving.woken)
    return woken_bytes + sum(size_of_stored(item.fields()) for item in stored)


def _wait_queues_of(item: Any) -> Iterator[OrderedDict[Any, Any]]:
    for name in type(item).__slots__:
        value = getattr(item, name)
        if isinstance(value, OrderedDict):
            yield value
