"""What should have happened by now: clients must learn in time what they are granted, refused, or have lost.

All of it is looked at every `POLL_INTERVAL_S`. If something is seen to be due for longer than its bound, a
promise is broken. Otherwise a timeout could hide it: a call that times out asks for its answer once more.

Invariants of what is checked:
  1. If a session has run out, its client gives it up and tells each holder. No guarded block goes on.
  2. A subscriber that waits at a replica has nothing to read there.
  3. Without faults, a client that is attached has every answer that the log has given.
  4. What replicas keep until it is confirmed, its client has not forgotten. It confirms loans at once.
  5. A client ends calls that time out, and does not stay with a replica that has fallen silent.
  6. Without faults, all that has a time to live ends with it: variables, messages, sessions of the killed.
     Until then, the log gets the time now and then.
  7. Half a snapshot stays on the disk of a replica only while that works on it.
  8. A client reports each loss once.
  9. If a snapshot had no room, its entries count towards the next one. A journal that rests has a mark.
 10. A client soon repeats what a busy replica has refused.
"""

from __future__ import annotations

from collections.abc import Iterator, Mapping
from typing import Any, Final, NamedTuple

from raftcoord.client.session.send_queue import BUSY_BACKOFF_MAX_S
from raftcoord.server.leader.object_expiry import STAMP_EVERY_S
from raftcoord.testing.raft_checks.probe import answerable_subscriptions
from raftcoord.testing.simulation.checked_host import CheckedHost
from raftcoord.testing.simulation.checks import disk
from raftcoord.testing.simulation.checks.oracle import Oracle
from raftcoord.testing.simulation.checks.status import check_metrics, status_problems
from raftcoord.testing.simulation.clients import ClientHost
from raftcoord.testing.simulation.scenarios.knobs import replica_limits
from raftcoord.testing.simulation.scenarios.scenario import Settings
from raftcoord.testing.world.violation import Violation

POLLS_PER_METRICS_CHECK: Final = 7  # looks at a replica
POLL_INTERVAL_S: Final = 0.1
LOCAL_BOUND_S: Final = 0.1  # for what needs no message
PARTIAL_FILE_BOUND_S: Final = 0.5  # for the steps between the last write to a file and its new name
SCRUBBING_S: Final = 0.5  # for reading or writing anew the few files of a run
MARKED_S: Final = 0.7  # after the last write to a journal, and with a few heartbeats more
REPLICAS_BOUND_S: Final = 0.5  # for what a commit and a few messages do, beside the time that these travel
MESSAGE_HOPS_MAX: Final = 12  # one after the other, at most
ELECTION_BOUND_S: Final = 3.0  # after the faults, a leader serves that stays


class Obligation(NamedTuple):
    """Something that should have happened: `key` tells it from all else, `within_s` is how late it may be."""

    key: object
    description: str
    within_s: float


class LivenessChecker:
    """What one run has seen to be due, and since when.

    Args:
        quiet_s: the time of the last fault.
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
        self._replicas, self._clients, self._oracle = replicas, clients, oracle
        self._elected_s = quiet_s + ELECTION_BOUND_S if quiet_s else 0.0
        self._bound_s = REPLICAS_BOUND_S + MESSAGE_HOPS_MAX * 1.5 * settings.latency_ms / 1000
        self._marked_s = MARKED_S + 3 * settings.heartbeat_ms / 1000
        self._slowest_rate = min((1.0, *settings.replica_rates))
        self._limits = replica_limits(settings.tuning)
        self._since: dict[object, float] = {}
        self._polls = 0
        self._metric_values: dict[tuple[str, int], dict[Any, float]] = {}  # by the processes of replicas

    def __repr__(self) -> str:
        return f"<LivenessChecker {list(self._since)}>"

    def on_disturbance(self, now: float) -> None:
        """Members change, and with them perhaps the leader: that counts as a fault."""
        self._elected_s = max(self._elected_s, now + ELECTION_BOUND_S)

    def poll(self, now: float) -> None:
        """Raise Violation if something has been due for too long."""
        for host in self._replicas.values():
            if host.process is not None and host.process.busy_until > now + POLL_INTERVAL_S:
                # A disk that was slow keeps its replica busy for longer than the fault lasts.
                self._elected_s = max(self._elected_s, host.process.busy_until + ELECTION_BOUND_S)
        since, self._since = self._since, {}
        for obligation in self._obligations(now):
            seen_at = self._since[obligation.key] = since.get(obligation.key, now)
            if now - seen_at > obligation.within_s:
                raise Violation("told in time", f"since {now - seen_at:.1f} s {obligation.description}")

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
            yield from (
                Obligation((host.name, description), f"{host.name} {description}", self._bound_s)
                for description in problems
            )
            # A slow disk may hold it up for longer than that: with one sync after the other, too.
            if host.process.busy_until <= now and host.disk.slow_factor == 1:
                for path in disk.orphaned_snapshot_files(host.disk.store):
                    description = f"{host.name} leaves {path} behind"
                    yield Obligation((host.name, host.incarnation, path), description, PARTIAL_FILE_BOUND_S)
            for request in answerable_subscriptions(host.server):
                yield Obligation(id(request), f"{host.name} has an answer to {request!r}", LOCAL_BOUND_S)
            yield from _uncounted_log(host)
            if is_quiet:
                yield from self._unmarked_end(host)
            if is_quiet and host.view is not None and host.view.is_ready_leader:
                yield from _unfinished_scrubs(host)
                clock = host.server.gateway.object_expirer
                if not clock.is_at_rest:
                    yield Obligation("expiry", f"something should have expired: {clock!r}", self._bound_s)
                silent_ms = clock._batcher.now_ms() - clock._machine_now_ms()
                expected_ms = self._oracle.model.next_deadline_ms()
                if expected_ms is not None and expected_ms < clock._batcher.now_ms():
                    yield Obligation(
                        ("due", expected_ms), f"something of {expected_ms} has not expired", self._bound_s
                    )
                if clock._next_deadline_ms() is not None and silent_ms > 1000 * STAMP_EVERY_S:
                    yield Obligation("stamp", f"the log should have the time: {clock!r}", self._bound_s)
        if is_quiet:
            yield from self._orphaned_sessions(now)

    def _client_obligations(self, client: ClientHost, is_quiet: bool) -> Iterator[Obligation]:
        for key, description in client.unreported_losses():
            yield Obligation(key, f"{client.name} {description}", LOCAL_BOUND_S)
        for hold in client.stale_loss_callbacks():
            raise Violation("told in time", f"{client.name} will tell again that it has lost {hold!r}")
        for key, description in client.leaked_results():
            yield Obligation(key, f"{client.name} {description}, which the replicas keep", LOCAL_BOUND_S)
        if (sequence := client.first_unconfirmed_sequence()) is not None:
            key = ("unconfirmed", client.session_id, sequence)
            yield Obligation(key, f"{client.name} does not confirm answer {sequence}", LOCAL_BOUND_S)
        for call in client.calls_to_retry():
            description = f"{client.name} does not repeat {call!r}, which a busy replica has refused"
            yield Obligation(("refused", id(call), call.rejections), description, 2 * BUSY_BACKOFF_MAX_S)
        for read in client.stalled_follower_reads():
            yield Obligation(id(read), f"{client.name} waits for a follower that is silent", LOCAL_BOUND_S)
        for call in client.overdue_calls():
            yield Obligation(("late", id(call)), f"{client.name} has not ended {call!r}", LOCAL_BOUND_S)
        yield from self._paused_connections(client)
        if is_quiet:
            for key, call in client.pending_calls():
                if key in self._oracle.final_results:
                    yield Obligation(key, f"{client.name} waits for the answer to {call!r}", self._bound_s)

    def _paused_connections(self, client: ClientHost) -> Iterator[Obligation]:
        """Yield the replica at which a client stays although it is paused: another one may lead by now."""
        if (attached := client.awaited_connection()) is not None:
            connection, address, silent_s = attached
            host = self._replicas.get(address.partition(":")[0])
            if host is not None and host.process is not None and host.process.is_paused:
                description = f"{client.name} waits for {host.name}, which is paused"
                yield Obligation(("silent", id(connection)), description, silent_s + POLL_INTERVAL_S)

    def _unmarked_end(self, host: CheckedHost) -> Iterator[Obligation]:
        """Yield a journal that rests, if its replica does not note up to where it was synced."""
        assert host.server is not None
        engine = host.server._engine
        number = engine._journal.synced.number
        if engine._is_recovered and number != engine._compaction._marked_batch:
            key = ("mark", host.name, host.incarnation, number)
            yield Obligation(key, f"{host.name} has no mark behind batch {number}", self._marked_s)

    def _orphaned_sessions(self, now: float) -> Iterator[Obligation]:
        """Yield the sessions of killed clients that should have expired."""
        for client in self._clients.values():
            for session, killed_at in client.orphaned_sessions.items():
                ttl_ms = max(client.plan.ttl_ms, self._limits.session_ttl_ms_min)
                ttl_ms = min(ttl_ms, self._limits.session_ttl_ms_max)
                ends_at = max(killed_at, self._elected_s) + ttl_ms / 1000 / self._slowest_rate
                if now > ends_at and session in self._oracle.model.sessions:
                    description = f"session {session} of {client.name} lives on without its client"
                    yield Obligation(("ghost", session), description, self._bound_s)


def _uncounted_log(host: CheckedHost) -> Iterator[Obligation]:
    """Yield a replica whose last snapshot had no room, if it has forgotten what the next one is to cover."""
    assert host.server is not None
    engine = host.server._engine
    if not engine._is_recovered:
        return
    compaction, journal = engine._compaction, engine._journal
    if compaction.last_error is not None and not compaction._is_writing:
        covered = max(compaction.snapshot_index, 1)  # no replica applies the first entry of a log
        entries = range(covered + 1, journal.applied_index + 1)
        size_bytes = sum(len(journal.entries[index - journal.first_index][0]) for index in entries)
        if compaction.bytes_since_snapshot < size_bytes:
            description = f"{host.name} counts {compaction.bytes_since_snapshot} bytes since its snapshot, not {size_bytes}"
            yield Obligation(("uncounted", host.name, host.incarnation), description, LOCAL_BOUND_S)


def _unfinished_scrubs(host: CheckedHost) -> Iterator[Obligation]:
    """Yield the search for damage, and its repair, if they have not ended; the next one waits for that."""
    assert host.server is not None
    scrubber = host.server._engine._scrubber
    for description, is_running in (("looks", scrubber._is_scrubbing), ("renews", scrubber._is_rewriting)):
        if is_running:
            yield Obligation(
                (description, id(scrubber), scrubber.rounds),
                f"{host.name} {description}: {scrubber!r}",
                SCRUBBING_S,
            )
