"""Bounded liveness checker: clients must learn promptly what they were granted, denied or have lost.

Every `POLL_INTERVAL_S`, the checker collects the outstanding obligations. An obligation that outlasts its
bound is a violation. Without this check, timeouts would hide lost responses, because a call that times out
asks for its result again.

Checked invariants:
  1. When a session expires, its client abandons it, notifies each holder and exits all guarded blocks.
  2. A subscriber waits at a replica only if that replica has no message for it.
  3. Without faults, an attached client receives every result in the log.
  4. A client never forgets a result that replicas store until it is confirmed. It confirms loans immediately.
  5. A client ends calls that time out, and leaves a replica that has stopped responding.
  6. Without faults, TTLs expire on time: variables, messages, and the sessions of killed clients. While a TTL
     is pending, the leader periodically appends the time to the log.
  7. A partial snapshot stays on disk only while the replica is working on it.
  8. A client reports each loss once.
  9. If a snapshot fails on a full disk, its entries count towards the next snapshot.
 10. A client soon retries a call that a replica rejected as busy.
 11. The synced mark covers each batch within a second, also under load, unless the process or disk stalls.
 12. The leader releases a deferred watch in the turn that changes its variable.
"""

from collections.abc import Iterator, Mapping
from typing import Any, Final, NamedTuple

from raftcoord.client.session.send_queue import BUSY_BACKOFF_MAX_S
from raftcoord.server.leader.object_expiry import STAMP_EVERY_S
from raftcoord.testing.raft_checks.probe import SYNCED_MARK_PATH
from raftcoord.testing.world.violation import Violation
from simulator.checked_host import CheckedHost
from simulator.checks import disk
from simulator.checks.oracle import Oracle
from simulator.checks.probe import answerable_deferred_watches, answerable_subscriptions
from simulator.checks.status import check_metrics, status_problems
from simulator.clients import ClientHost
from simulator.faults.bit_rot import marked_batch
from simulator.scenarios.knobs import replica_limits
from simulator.scenarios.scenario import Settings

POLLS_PER_METRICS_CHECK: Final = 7  # counted in polls of a replica
POLL_INTERVAL_S: Final = 0.1
LOCAL_BOUND_S: Final = 0.1  # for steps that need no network message
PARTIAL_FILE_BOUND_S: Final = 0.5  # from the last write to a file until its rename
SCRUBBING_S: Final = 0.5  # to read or rewrite the few files of a run
MARKED_S: Final = 1.0  # the window that the manual states, from the sync of a batch to its synced mark
REPLICAS_BOUND_S: Final = 0.5  # for a commit and a few messages, excluding network latency
MESSAGE_HOPS_MAX: Final = 12  # the longest chain of messages
ELECTION_BOUND_S: Final = 3.0  # from the last fault until a stable leader is serving


class Obligation(NamedTuple):
    """An event that must happen within `within_s` seconds. `key` identifies it across polls.

    The time counts from the poll that first sees it, or from `starts_s` if that is later. Later polls cannot
    move the start.
    """

    key: object
    description: str
    within_s: float
    starts_s: float = 0.0


class LivenessChecker:
    """Tracks how long each obligation of a run has been outstanding.

    Args:
        quiet_s: the time at which the last fault ends; 0 if there are no faults.
    """

    def __init__(
        self,
        *,
        settings: Settings,
        quiet_s: float,
        replicas: Mapping[str, CheckedHost],
        clients: Mapping[str, ClientHost],
        oracle: Oracle,
    ) -> None:
        self._replicas = replicas
        self._clients = clients
        self._oracle = oracle
        self._elected_s = quiet_s + ELECTION_BOUND_S if quiet_s else 0.0
        self._bound_s = REPLICAS_BOUND_S + MESSAGE_HOPS_MAX * 1.5 * settings.latency_ms / 1000
        self._slowest_rate = min((1.0, *settings.replica_rates))
        self._limits = replica_limits(settings.tuning)
        self._since: dict[object, float] = {}
        self._unmarked: dict[tuple[str, int], list[int]] = {}  # batch numbers, by (host, incarnation)
        self._polls = 0
        self._metric_values: dict[tuple[str, int], dict[Any, float]] = {}  # by (host, incarnation)

    def __repr__(self) -> str:
        return f"<LivenessChecker {list(self._since)}>"

    def on_disturbance(self, now: float) -> None:
        """Treat a membership change as a fault, since it may cause an election."""
        self._elected_s = max(self._elected_s, now + ELECTION_BOUND_S)

    def poll(self, now: float) -> None:
        """Raise `Violation` if an obligation has been outstanding for longer than its bound."""
        for host in self._replicas.values():
            if host.process is not None and host.process.busy_until > now + POLL_INTERVAL_S:
                # A latency spike of the disk can cause an election, even without a fault.
                self._elected_s = max(self._elected_s, host.process.busy_until + ELECTION_BOUND_S)
        since, self._since = self._since, {}
        for obligation in self._obligations(now):
            seen_at = self._since[obligation.key] = since.get(obligation.key, max(now, obligation.starts_s))
            if now - seen_at > obligation.within_s:
                raise Violation(
                    "timely notifications", f"overdue for {now - seen_at:.1f} s: {obligation.description}"
                )

    def _obligations(self, now: float) -> Iterator[Obligation]:
        is_quiet = now >= self._elected_s
        for client in self._clients.values():
            if client.process is not None and not client.process.is_paused:
                yield from self._client_obligations(client, is_quiet)
        for host in self._replicas.values():
            if host.server is None or host.process is None or host.process.is_paused:
                continue
            self._polls += 1
            with host.process.as_running_loop():
                if self._polls % POLLS_PER_METRICS_CHECK == 0:
                    metric_values = self._metric_values.setdefault((host.name, host.incarnation), {})
                    check_metrics(host.name, host.server, metric_values)
                problems = list(status_problems(host.name, host.server))
            # A poll sees the state in which the current iteration ends. If a slow sync fails, the engine is
            # unready only from `busy_until`, and the frontend cannot stop serving before the next turn.
            starts_s = host.process.busy_until
            for problem in problems:
                yield Obligation((host.name, problem), f"{host.name} {problem}", self._bound_s, starts_s)
            # A slow disk can exceed the bound, even if only through consecutive syncs.
            if host.process.busy_until <= now and host.disk.slowdown is None:
                for path in disk.orphaned_snapshot_files(host.disk.store):
                    description = f"{host.name} has not removed {path}"
                    yield Obligation((host.name, host.incarnation, path), description, PARTIAL_FILE_BOUND_S)
            yield from self._unmarked_batches(host, now)
            for request in answerable_subscriptions(host.server):
                yield Obligation(id(request), f"{host.name} has not responded to {request!r}", LOCAL_BOUND_S)
            for request in answerable_deferred_watches(host.server):
                raise Violation("timely notifications", f"{host.name} defers {request!r} despite a change")
            yield from _uncounted_log(host)
            if is_quiet and host.view is not None and host.view.is_ready_leader:
                yield from _unfinished_scrubs(host)
                clock = host.server.frontend.object_expirer
                if not clock.is_at_rest:
                    yield Obligation("expiry", f"an expiry is due: {clock!r}", self._bound_s)
                silent_ms = clock._batcher.now_ms() - clock._machine_now_ms()
                expected_ms = self._oracle.model.next_deadline_ms()
                if expected_ms is not None and expected_ms < clock._batcher.now_ms():
                    yield Obligation(
                        ("due", expected_ms),
                        f"the deadline at {expected_ms} ms has not expired",
                        self._bound_s,
                    )
                if clock._next_deadline_ms() is not None and silent_ms > 1000 * STAMP_EVERY_S:
                    yield Obligation("stamp", f"a timestamp entry is due: {clock!r}", self._bound_s)
        if is_quiet:
            yield from self._orphaned_sessions(now)

    def _client_obligations(self, client: ClientHost, is_quiet: bool) -> Iterator[Obligation]:
        for key, description in client.unreported_losses():
            yield Obligation(key, f"{client.name} {description}", LOCAL_BOUND_S)
        for hold in client.stale_loss_callbacks():
            raise Violation("timely notifications", f"{client.name} will report the loss of {hold!r} twice")
        for key, description in client.leaked_results():
            yield Obligation(
                key, f"{client.name} {description}, which the replicas still store", LOCAL_BOUND_S
            )
        if (sequence := client.first_unconfirmed_sequence()) is not None:
            key = ("unconfirmed", client.session_id, sequence)
            yield Obligation(key, f"{client.name} has not confirmed result {sequence}", LOCAL_BOUND_S)
        for call in client.calls_to_retry():
            description = f"{client.name} has not retried {call!r}, which was rejected as busy"
            yield Obligation(("refused", id(call), call.rejections), description, 2 * BUSY_BACKOFF_MAX_S)
        for read in client.stalled_follower_reads():
            yield Obligation(id(read), f"{client.name} waits for an unresponsive follower", LOCAL_BOUND_S)
        for call in client.overdue_calls():
            yield Obligation(("late", id(call)), f"{client.name} has not timed out {call!r}", LOCAL_BOUND_S)
        yield from self._paused_connections(client)
        if is_quiet:
            for key, call in client.pending_calls():
                if key in self._oracle.final_results:
                    yield Obligation(key, f"{client.name} waits for the response to {call!r}", self._bound_s)

    def _paused_connections(self, client: ClientHost) -> Iterator[Obligation]:
        """Require a client to leave a paused replica, since another replica may be the leader by now."""
        if (attached := client.awaited_connection()) is not None:
            connection, address, silent_s = attached
            host = self._replicas.get(address.partition(":")[0])
            if host is not None and host.process is not None and host.process.is_paused:
                description = f"{client.name} waits for {host.name}, which is paused"
                yield Obligation(("silent", id(connection)), description, silent_s + POLL_INTERVAL_S)

    def _unmarked_batches(self, host: CheckedHost, now: float) -> Iterator[Obligation]:
        """Require the file `synced` to reach each batch that was the journal's last at some poll."""
        view, process = host.view, host.process
        if view is None or process is None or view.has_failed:
            return
        if host.disk.slowdown or host.disk.is_stalled or process.busy_until > now + POLL_INTERVAL_S:
            return  # manual: the window holds while an fsync takes less than 250 ms
        if any(each.path == SYNCED_MARK_PATH for each in host.corruptions):
            return
        marked, key = marked_batch(host.disk.store), (host.name, host.incarnation)
        seen = dict.fromkeys((*self._unmarked.get(key, ()), view.engine._journal.synced.number))
        self._unmarked[key] = [number for number in seen if number > marked]
        for number in self._unmarked[key]:
            description = f"{host.name} has synced batch {number}, but its synced mark names batch {marked}"
            # A batch may be one poll interval old when it is first seen.
            yield Obligation(
                ("mark", key, number), description, MARKED_S / self._slowest_rate - POLL_INTERVAL_S
            )

    def _orphaned_sessions(self, now: float) -> Iterator[Obligation]:
        """Require the sessions of killed clients to expire after their TTL."""
        for client in self._clients.values():
            for session, killed_at in client.orphaned_sessions.items():
                ttl_ms = max(client.plan.ttl_ms, self._limits.session_ttl_ms_min)
                ttl_ms = min(ttl_ms, self._limits.session_ttl_ms_max)
                ends_at = max(killed_at, self._elected_s) + ttl_ms / 1000 / self._slowest_rate
                if now > ends_at and session in self._oracle.model.sessions:
                    description = f"session {session} of killed client {client.name} has not expired"
                    yield Obligation(("ghost", session), description, self._bound_s)


def _uncounted_log(host: CheckedHost) -> Iterator[Obligation]:
    """Require the entries of a failed snapshot to count towards the next snapshot."""
    assert host.server is not None
    engine = host.server._engine
    if not engine._is_recovered:
        return
    compaction, journal = engine._compaction, engine._journal
    if compaction.last_error is not None and not compaction._is_writing:
        covered = max(compaction.snapshot_index, 1)  # the first entry of a log is never applied
        entries = range(covered + 1, journal.applied_index + 1)
        size_bytes = sum(len(journal.entries[index - journal.first_index][0]) for index in entries)
        if compaction.bytes_since_snapshot < size_bytes:
            description = (
                f"{host.name} counts {compaction.bytes_since_snapshot} bytes since its snapshot, "
                f"expected {size_bytes}"
            )
            yield Obligation(("uncounted", host.name, host.incarnation), description, LOCAL_BOUND_S)


def _unfinished_scrubs(host: CheckedHost) -> Iterator[Obligation]:
    """Require a running scrub or rewrite to finish, since it blocks the next one."""
    assert host.server is not None
    scrubber = host.server._engine._scrubber
    for description, is_running in (("looks", scrubber._is_scrubbing), ("renews", scrubber._is_rewriting)):
        if is_running:
            yield Obligation(
                (description, id(scrubber), scrubber.rounds),
                f"{host.name} {description}: {scrubber!r}",
                SCRUBBING_S,
            )
