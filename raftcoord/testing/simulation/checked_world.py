"""A whole simulated world: hosts, network, clients, checks; built from a scenario, run to its end."""

from __future__ import annotations

from collections import Counter
from collections.abc import Callable
from functools import partial
from typing import Any, Final

from raftcoord.machine import Machine
from raftcoord.peers.messages import Envelope
from raftcoord.server.replica import ReplicaServer
from raftcoord.testing.raft_checks.coverage_marks import Corners
from raftcoord.testing.raft_checks.probe import (
    EngineView,
    WatchedMachine,
    counted_by,
    has_begun_again,
    is_needless,
    needed_files,
    watch_clients,
    watch_engine,
    watch_machine,
    watch_return,
)
from raftcoord.testing.raft_checks.read_index import Confirmations
from raftcoord.testing.raft_checks.safety import RaftChecks
from raftcoord.testing.simulation.checked_host import SECRET, JudgedHost, replica_names
from raftcoord.testing.simulation.checks.disk import check_ends, check_files
from raftcoord.testing.simulation.checks.history import check_histories
from raftcoord.testing.simulation.checks.liveness import LOOK_EVERY_S, Overdue
from raftcoord.testing.simulation.checks.mutual_exclusion import check_beliefs
from raftcoord.testing.simulation.checks.oracle import Oracle
from raftcoord.testing.simulation.checks.state_machine import StateChecks
from raftcoord.testing.simulation.clients import ClientHost
from raftcoord.testing.simulation.faults.backups import BackupTaker, check_restores
from raftcoord.testing.simulation.faults.data_directory import check_start_is_known, forbid_to_take_part
from raftcoord.testing.simulation.faults.membership import Operator
from raftcoord.testing.simulation.faults.mitm import SomebodyBetween
from raftcoord.testing.simulation.faults.mixed_versions import FIRST_RELEASE, speak_as_first
from raftcoord.testing.simulation.faults.nemesis import Nemesis
from raftcoord.testing.simulation.kinds.read_only_clients import check_unnoticed
from raftcoord.testing.simulation.records import Record
from raftcoord.testing.simulation.scenarios.knobs import replica_limits
from raftcoord.testing.simulation.scenarios.scenario import Scenario
from raftcoord.testing.world.scheduler import stream
from raftcoord.testing.world.violation import Violation
from raftcoord.testing.world.world import World

ANSWERED_S: Final = 10.0  # after everything healed, no call that need not wait is given up any more
CLIENTS_DONE_S: Final = 60.0  # after everything healed, every call of every client has ended
SETTLED_S: Final = 30.0  # and after that, all sessions have ended and all replicas are at one point
AT_REST_S: Final = 10.0  # and after that, nothing is left in any part of a replica


class JudgedWorld(World[JudgedHost]):
    """One run.

    Args:
        tell: takes (time, who, what) of everything worth reading; None when nobody reads.
    """

    def __init__(self, scenario: Scenario, tell: Callable[[float, str, Any], None] | None = None) -> None:
        seed, settings = scenario.seed, scenario.settings
        super().__init__(
            seed,
            latency_s=settings.latency_ms / 1000,
            bytes_per_s=settings.bytes_per_s,
            has_zones=settings.has_zones,
        )
        self.scenario, scheduler = scenario, self.scheduler
        self._tell = tell
        heal_s = scenario.heal_ms / 1000
        if not any(fault.kind == "twin" for fault in scenario.faults):  # it would get the place of its model
            self.network.between = SomebodyBetween(stream(seed, "between"), heal_s, scheduler.fail)
        self.oracle = Oracle(self._on_holders, self._on_expired)
        bounds = replica_limits(scenario.settings.tuning)
        self.oracle.ttls_ms = range(bounds.session_ttl_ms_min, bounds.session_ttl_ms_max + 1)
        names = replica_names(settings)
        self.raft_checks = RaftChecks(
            settings.replicas, founders=names, in_parts="journal_batch_bytes" in settings.tuning
        )
        self.state_checks = StateChecks(self.oracle)
        self.corners = Corners()
        self._expired: set[int | None] = set()  # sessions in which no client may believe any more
        self._watched: dict[str, WatchedMachine] = {}
        self._replay_ends: dict[str, int] = {}  # the first commit index that a replica has learned
        self._confirmations: dict[str, Confirmations] = {}
        self.replicas = {name: self.make_host(name, number) for number, name in enumerate(names, start=1)}
        self.told_to_leave: set[str] = set()  # by the ids of replicas
        self.operator = Operator(self)
        self._spares = settings.spares
        addresses = ",".join(self.client_addresses())
        self.clients = {
            f"c{number}": ClientHost(
                f"c{number}",
                plan,
                number=100 + number,
                seed=seed,
                addresses=addresses,
                healed_s=scenario.heal_ms / 1000,
                scheduler=scheduler,
                network=self.network,
                oracle=self.oracle,
                secret=SECRET if number % 2 and not settings.of_first_release else None,
                on_return=self._on_return,
                on_given_up=self._on_given_up,
            )
            for number, plan in enumerate(scenario.clients, start=1)
        }
        self.backups = BackupTaker(
            seed, self.network, self.client_addresses, self.oracle, self.state_checks.on_backup
        )
        self.nemesis = Nemesis(self, stream(seed, "nemesis"))
        self._overdue = Overdue(
            settings=settings,
            quiet_s=scenario.heal_ms / 1000 if scenario.faults else 0,
            replicas=self.replicas,
            clients=self.clients,
            oracle=self.oracle,
        )

    def __repr__(self) -> str:
        return f"<JudgedWorld {self.scenario.summary()} {self.scheduler!r}>"

    def make_host(self, name: str, number: int) -> JudgedHost:
        """Return a machine that is none of the replicas yet."""
        return JudgedHost(
            name,
            number=number,
            seed=self.scenario.seed,
            scheduler=self.scheduler,
            network=self.network,
            settings=self.scenario.settings,
            on_server=self._on_server,
            on_serving=self._on_serving,
            after_iteration=self._after_iteration,
            tell=self.trace,
            on_out=self._on_out,
            cluster_version=lambda: self.oracle.cluster.version,
        )

    def take_spare(self) -> JudgedHost | None:
        """Return a machine that has not been used, and is one of the replicas from now on."""
        if not self._spares:
            return None
        number = self.scenario.settings.replicas + self.scenario.settings.spares - self._spares + 1
        self._spares -= 1
        host = self.replicas[f"r{number}"] = self.make_host(f"r{number}", number)
        return host

    def _on_out(self, host: JudgedHost) -> None:
        self.trace(host.name, f"is out, told={host.was_told}")
        if host.was_told:
            self.told_to_leave.add(host.replica_id)
        self.replicas.pop(host.name, None)

    def trace(self, who: str, what: Any) -> None:
        """Tell the reader, if there is one."""
        if self._tell is not None:
            self._tell(self.scheduler.now, who, what)

    @property
    def records(self) -> list[Record]:
        """All calls of all clients."""
        return [record for client in self.clients.values() for record in client.records]

    # What hosts and probes report.

    def _on_server(self, host: JudgedHost, server: ReplicaServer) -> None:
        if host.may_not_take_part:
            return
        self.state_checks.started(host.name)
        self._replay_ends.pop(host.name, None)
        self._watched[host.name] = watch_machine(server, host.name, self)
        confirmations = Confirmations(host.name, len(self.replicas))
        self._confirmations[host.name] = confirmations
        watch_clients(server, confirmations, self.scheduler.check)

    def _on_serving(self, host: JudgedHost, server: ReplicaServer) -> EngineView | None:
        host.is_new = host.is_new and not (host.join or has_begun_again(server))  # each has a new id
        if host.may_not_take_part or host.is_new:
            forbid_to_take_part(host.name, server, self.scheduler.fail)
            return None
        rot = host.rotten
        if rot is not None and rot.is_there(host.disk.store) and not is_needless(server, rot.path):
            self.scheduler.fail(Violation("damage is refused", f"{host.name} serves from {rot}"))
        elif host.disk.store.capacity_bytes is None:
            if rot is not None:
                self.nemesis.count("rot: set aside")
            host.excuse = host.rotten = None
        if host.running_release is FIRST_RELEASE:
            speak_as_first(server, self.scheduler.fail)
        view = watch_engine(
            server,
            self._watched[host.name],
            host.incarnation,
            self.raft_checks,
            self._confirmations[host.name],
            self.scheduler.check,
            partial(self._on_message, host.name),
            self.corners,
        )
        electorate, own_id = self.raft_checks.electorate, view.name
        host.replica_id = own_id
        self._confirmations[host.name].has_majority = lambda answered: electorate.has_majority(
            [*answered, own_id], own_id
        )
        if not self.scenario.settings.spares:  # else disks are lost, and with them what they knew
            watch_return(view, partial(self.scheduler.check, self._check_start, host))
        if not view.has_failed:
            self.scheduler.check(check_ends, host.name, host.disk.store, view.journal_ends())
        return view

    def _check_start(self, host: JudgedHost, start: str) -> None:
        others = [other for other in self.replicas.values() if other is not host]
        if not any(other.may_not_take_part for other in others):  # what these knew is set aside for a while
            check_start_is_known(host, start, others, self.raft_checks.electorate.has_majority)

    def _on_message(self, sender: str, _id: str, receiver: str, envelope: Envelope) -> None:
        if self._tell is not None:
            self._tell(self.scheduler.now, f"{sender} > {receiver}", envelope)
        self.nemesis.on_message(sender, receiver, envelope)

    def _after_iteration(self, host: JudgedHost) -> None:
        # What a replica that has failed believes is of no interest: it will tell nobody.
        view = host.view
        if view is not None and view.has_changed() and not view.has_failed:
            self.scheduler.check(self.raft_checks.look_at, view)
            if view.commit_index > view.snapshot_index:
                self._replay_ends.setdefault(host.name, view.commit_index)
            if host.server is not None and self.scenario.settings.spares:
                electorate = self.raft_checks.electorate
                for counted in counted_by(host.server):
                    self.scheduler.check(electorate.check_counted, view.name, counted)

    def on_applied(self, name: str, index: int, payload: bytes, applied: Any, machine: Machine) -> None:
        """See `Observer`."""
        view = self.replicas[name].view
        if view is not None:
            self.scheduler.check(self.raft_checks.applying, view, index)
            self.corners.on_applied(view, len(applied.results), self.scheduler.now)
        self.scheduler.check(self.state_checks.on_applied, name, index, payload, applied, machine)
        if self.scenario.settings.fair_clocks:
            self.scheduler.check(self._check_time, name, machine.now_ms)

    def _check_time(self, name: str, now_ms: int) -> None:
        since_start_ms = self.scheduler.now * 1000 * max(self.scenario.settings.replica_rates, default=1.0)
        if now_ms > since_start_ms + 1:
            text = f"{name} has {now_ms} ms, {since_start_ms:.0f} ms after all began"
            raise Violation("time does not run ahead", text)

    def on_restored(self, name: str, index: int, machine: Machine) -> None:
        """See `Observer`."""
        self.trace(name, f"restored at {index}")
        self.scheduler.check(self.state_checks.on_restored, name, index, machine)

    def on_snapshot(self, name: str, index: int, machine: Machine) -> None:
        """See `Observer`."""
        replay_end = self._replay_ends.get(name, 0)
        if self._watched[name].applied_index() < replay_end:
            text = f"{name} writes its state at {index}, and knows that {replay_end} is committed"
            self.scheduler.fail(Violation("no snapshot in a replay", text))
        self.scheduler.check(self.state_checks.on_snapshot, name, index, machine)

    def _on_return(self, record: Record) -> None:
        session = self.clients[record.client].live_session
        if session in self._expired:
            self.scheduler.fail(
                Violation(
                    "known when it ends", f"{record.client} believes in session {session}, which expired"
                )
            )
        self.scheduler.mix(1, record.call_at, list(type(record.outcome)).index(record.outcome))
        self.trace(record.client, record)

    def _on_holders(self, held: set[int], why: str) -> None:
        if self.scenario.settings.fair_clocks:
            check_beliefs(self.clients.values(), held, why)

    def _on_expired(self, session: int) -> None:
        if not self.scenario.settings.fair_clocks:
            return
        self._expired.add(session)
        for client in self.clients.values():
            if client.live_session == session:
                raise Violation(
                    "known when it ends", f"{client.name} believes in session {session}, which expired"
                )

    def _on_given_up(self, client: ClientHost, call: str) -> None:
        late_s = self.scheduler.now - self.scenario.heal_ms / 1000
        if late_s > ANSWERED_S:
            raise Violation(
                "liveness", f"{client.name} gives {call} up {late_s:.1f} s after everything healed"
            )

    def _look_for_overdue(self) -> None:
        if self.operator.why_not_settled() is not None:
            self._overdue.disturbed(self.scheduler.now)
        self._overdue.look(self.scheduler.now)
        self.scheduler.after(LOOK_EVERY_S, self._look_for_overdue)

    # The run.

    def run(self) -> None:
        """Run the scenario to its end. Raises Violation."""
        scheduler, heal_s = self.scheduler, self.scenario.heal_ms / 1000
        for host in self.replicas.values():
            host.start()
        for client in self.clients.values():
            scheduler.after(0.01, client.start)
        for fault in self.scenario.faults:
            scheduler.at(min(fault.at_ms / 1000, heal_s), self.nemesis.begin, fault)
        self._look_for_overdue()
        scheduler.run(heal_s)
        self.trace("nemesis", "heal")
        self.nemesis.heal()
        for client in self.clients.values():
            client.is_hurrying = True
        self._require(self._clients_are_done, CLIENTS_DONE_S, self._open_calls)
        self._settle()
        check_restores(self.backups.taken, self.oracle, scheduler.now)
        check_histories(self.records, self.oracle.model, self.scenario.settings.fair_clocks)
        check_unnoticed(self.records, [name for name, client in self.clients.items() if client.plan.is_guest])
        self._restart_all()
        self._settle()
        self._check_promises()

    def _settle(self) -> None:
        """Wait until nothing goes on any more; then replicas must be equal, with nothing left in them."""
        self._require(self._is_settled, SETTLED_S, self._why_not_settled)
        self._check_rest()
        # In the meantime a message of a topic may have become too old: that brings one more entry.
        self._require(lambda: self._is_settled() and not self._at_work(), SETTLED_S, self._why_not_settled)
        self._compare_replicas()

    def _check_rest(self) -> None:
        """Wait until every part of every replica is at rest."""
        self._require(lambda: not self._at_work(), AT_REST_S, lambda: str(self._at_work()), "at rest")
        self._require(lambda: not self._superfluous(), AT_REST_S, lambda: str(self._superfluous()), "at rest")
        for name, view in self._views().items():
            check_files(name, self.replicas[name].disk.store, needed_files(view), view.journal_ends())

    def _superfluous(self) -> list[str]:
        """Return what replicas have open besides one connection for each two of them."""
        left = []
        for name in self.replicas:
            ends = Counter(self.network.peers_of(name))
            left += [f"{name} has {count} connections to {peer}" for peer, count in ends.items() if count > 1]
            left += [f"{name} is still connected with {peer}" for peer in ends if peer not in self.replicas]
        return left

    def _check_promises(self) -> None:
        """Each log has reached as far as before any damage: the new leader has logged an entry of its own."""
        for name, view in self._views().items():
            promise = view.engine._recovered.promise
            if promise.reached is not None:
                raise Violation("at rest", f"{name} still waits for what it had before a damage: {promise}")

    def _restart_all(self) -> None:
        """Start all replicas anew, after a stop or a loss of power: what they hold must be on their disks."""
        before = {name: host.incarnation for name, host in self.replicas.items()}
        has_power = stream(self.scenario.seed, "restart").random() < 0.5
        for host in self.replicas.values():
            if has_power:
                host.stop()
            else:
                host.crash(power=True, down_s=0.1)
        self._require(
            lambda: all(host.incarnation > before[name] for name, host in self.replicas.items()),
            SETTLED_S,
            self._why_not_settled,
        )

    def _require(
        self,
        is_done: Callable[[], bool],
        within_s: float,
        describe: Callable[[], str],
        promise: str = "liveness",
    ) -> None:
        """Let time pass until something is done, which it must be in time.

        The time begins anew while a snapshot comes in: how long that takes depends on its size.
        """
        scheduler = self.scheduler
        deadline = scheduler.now + within_s
        furthest: dict[str, tuple[int, int]] = {}
        while not is_done():
            for name, view in self._views().items():
                if view.received > furthest.get(name, (0, 0)):
                    furthest[name], deadline = view.received, scheduler.now + within_s
            if scheduler.now >= deadline:
                raise Violation(promise, f"after {within_s:g} s without faults: {describe()}")
            scheduler.run(min(scheduler.now + 0.05, deadline))

    def _clients_are_done(self) -> bool:
        return all(client.is_done for client in self.clients.values()) and self.backups.is_done

    def _open_calls(self) -> str:
        open_records = [record for record in self.records if record.return_at == float("inf")]
        late: list[object] = [client for client in self.clients.values() if not client.is_done]
        late = [*late, *([] if self.backups.is_done else [self.backups])]
        return f"clients {late} are not done; open calls {open_records[-5:]}; {self._why_not_settled()}"

    def _views(self) -> dict[str, EngineView]:
        return {name: host.view for name, host in self.replicas.items() if host.view is not None}

    def _is_settled(self) -> bool:
        views = self._views()
        if len(views) < len(self.replicas) or self.operator.why_not_settled() is not None:
            return False
        points = {(view.commit_index, view.applied_index, view.last_index) for view in views.values()}
        (commit, applied, last) = next(iter(points))
        return (
            len(points) == 1
            and commit == applied == last
            and sum(view.is_ready_leader for view in views.values()) == 1
            and not self.oracle.model.sessions
        )

    def _why_not_settled(self) -> str:
        hosts = [f"{host!r} {host.view!r}" for host in self.replicas.values()]
        members = self.operator.why_not_settled() or "members are settled"
        return f"sessions {sorted(self.oracle.model.sessions)}, {members}, {'; '.join(hosts)}"

    def _at_work(self) -> dict[str, list[object]]:
        """Return what is not at rest, by replica."""
        servers = {name: host.server for name, host in self.replicas.items() if host.server is not None}
        left = {name: server.at_work() for name, server in servers.items()}
        return {name: parts for name, parts in left.items() if parts}

    def _compare_replicas(self) -> None:
        machines = {
            name: host.server._machine for name, host in self.replicas.items() if host.server is not None
        }
        self.state_checks.compare_snapshots(machines)
        for name, machine in machines.items():
            counts = machine.counts()
            left = {what: counts[what] for what in self.oracle.model.gone_at_the_end() if counts[what]}
            if left:
                raise Violation("nothing is left of ended clients", f"{name} still has {left}")
        self.state_checks.check_fullness(machines, self.scenario.settings.store_bytes_max)
        self.state_checks.compare_with_model(machines)

    def close(self) -> None:
        """End all processes, so that nothing runs any more when they are freed."""
        for process in (*(client.process for client in self.clients.values()), *self.backups.processes):
            if process is not None:
                process.on_death.clear()
                process.kill()
        super().close()
