"""The engine: one replica's part in consensus, one turn of work at a time (`Engine` in `interface.py`).

Messages, timers and finished background work only record what to do, and ask for a turn:

    begin_turn  1. sync new entries of the journal, then send the answers;
                2. one tick: as leader, commit; else begin an election if it is due. Apply. Sync a vote.
    (the user)  handles what happened, and proposes new entries.
    end_turn    3. as leader, send new entries to followers, and start a round of reads;
                4. sync the own journal while the followers do so.

Most turns are routine: commands came, or appends of the same leader, or answers to appends. They skip the
*chores*: deadlines, reports, files, and the like in the user. Every other event asks for those, and so does
the time, once in a heartbeat.

Invariants:
  1. No answer, vote or request for votes is sent before the state behind it is synced. Only appends are: a
     leader syncs while its followers do. That ends before the next tick, the first that counts its own copy.
  2. Entries that the user proposes between the two halves of a turn are sent and synced by that turn.
  3. After a failure no message is sent any more, and all open proposals end with an unknown outcome.
  4. Before this replica takes part, only messages about members and reports are heard.
  5. Any number of proposals may be open. Each is synced here by its own turn, so the leader's copy counts for
     all of them. They are committed and returned in the order of the log, or lost together.
  6. Open proposals hold up no read: it waits for what was committed when its round began. They hold up no
     snapshot, which has what is applied. A transfer refuses new ones, and waits until its target has all.
"""

from __future__ import annotations

import asyncio
import logging
from collections.abc import Callable, Mapping, Sequence
from typing import Final

from raftcoord.members.address_book import AddressBook
from raftcoord.members.eligibility_actions import follow, found_among
from raftcoord.members.membership import Change, name_of
from raftcoord.peers import messages as m
from raftcoord.peers.handshake import Handshake
from raftcoord.peers.split_brain_guard import refuse_beside_older, refuse_own_cluster
from raftcoord.peers.transport import PORT_FILES, PeerTransport
from raftcoord.raft.applier import Applier
from raftcoord.raft.compaction import Compaction
from raftcoord.raft.configuration import Configuration
from raftcoord.raft.elections import Elections
from raftcoord.raft.follower import Follower
from raftcoord.raft.interface import (
    EngineConfig,
    EngineStatus,
    NotLeaderError,
    OpenSnapshot,
    Role,
    StateMachine,
    TurnEvents,
)
from raftcoord.raft.leadership import Leadership
from raftcoord.raft.member_changes import MemberChanges
from raftcoord.raft.outbox import Outbox
from raftcoord.raft.pysyncobj_adapter import RaftCore
from raftcoord.raft.read_index import FollowerRounds, LeaderRounds
from raftcoord.raft.replication import Replication
from raftcoord.raft.reports import RawReports
from raftcoord.raft.scrubber import Scrubber
from raftcoord.raft.startup import own_contact, recover
from raftcoord.raft.turns import Background, DeadlineTimer
from raftcoord.runtime import Runtime, at_work
from raftcoord.runtime.histogram import LATENCY_S_BOUNDS, Histogram
from raftcoord.runtime.redaction import describe, is_out_of_memory
from raftcoord.runtime.tls import Certificate
from raftcoord.storage.data_directory import Excluded, RestartRequired
from raftcoord.storage.eligibility import Condition
from raftcoord.storage.errors import FatalError
from raftcoord.storage.journal.memory_log import COMMAND
from raftcoord.storage.snapshot.store import SnapshotMeta

PEER_FILES: Final = PORT_FILES  # that connections with replicas can take
_FRAME_OVERHEAD_BYTES: Final = 2 * 1024 * 1024  # an append has one large entry, or many within its own bound
_HEARD_ALWAYS: Final = frozenset({m.ADDRESSES, m.FORMED, m.STARTS, m.START_STORED, m.REPORT})

logger = logging.getLogger(__name__)


class RaftEngine:
    """The `Engine` of `interface.py`.

    Args:
        has_applied: whether a replica that reports this has applied its log, and can lead at once. Without a
            report, it is asked about an empty one.
    """

    def __init__(
        self,
        config: EngineConfig,
        runtime: Runtime,
        state_machine: StateMachine,
        *,
        has_applied: Callable[[bytes], bool] = lambda report: True,
    ) -> None:
        self.config = config
        self._runtime = runtime
        self._clock = runtime.clock
        self._state_machine, self._has_applied = state_machine, has_applied
        self._happened = TurnEvents()
        self._background = Background(failed=self.fail, done=self._background_done)
        self._timer = DeadlineTimer(runtime.clock, self._want_tick)
        self._tick_wanted = self._has_chores = True
        self._turn_at = self.busy_s = 0.0
        self._upkeep_at = float("-inf")
        self._failure: BaseException | None = None
        self._running = self._is_recovered = False
        self._is_open = False  # also after a failure, until `stop`: files, their lock, timers
        self._stopping: asyncio.Future[None] | None = None
        self._sync_s = Histogram(LATENCY_S_BOUNDS)
        self._wake: Callable[[], None]

    def __repr__(self) -> str:
        return f"<RaftEngine {self.config.name} running={self._running} failure={self._failure!r}>"

    # Start and stop.

    async def start(self, wake: Callable[[], None]) -> None:
        """See `Engine.start`."""
        self._wake = wake
        self._recovered = recovered = recover(self.config, self._runtime, self._state_machine)
        self._build_log()
        self._own = own_contact(self.config, recovered.folder.identity, self._runtime.disk)
        self._build_members()
        self._build_handlers(self._participation.contacts)
        self._is_recovered = self._running = self._is_open = True
        try:
            self._participation.begin()
            self._compaction.shorten_log()  # files are kept whole: more than needed was read from them
            self._background.spawn(self._compaction.collect_garbage())
            await self._refuse_second_cluster()
            await self._transport.start()
            recovered.bootstrap.start_objection_period()
        except (OSError, FatalError):
            await self.stop()
            raise
        self._wake()

    async def _refuse_second_cluster(self) -> None:
        """Raise FatalError if this replica would serve beside the cluster to which it belongs."""
        found, contacts = self._recovered, self._participation.contacts
        handshake, network, own = self._transport.handshake, self._runtime.network, contacts.own_address
        if found.folder.owner.older:
            await refuse_beside_older(found.folder, found.admission, own, handshake, self._runtime)
        if found.promise.reached is None:  # else its log may end before the others came
            await refuse_own_cluster(
                self.config.join,
                bootstrap=found.bootstrap,
                admission=found.admission,
                membership_log=found.in_force,
                contacts=contacts,
                handshake=handshake,
                network=network,
            )

    def _build_log(self) -> None:
        """Build what elects, replicates, applies and stores."""
        config, runtime, found, machine = self.config, self._runtime, self._recovered, self._state_machine
        clock, journal, spawn = runtime.clock, found.journal, self._background.spawn
        self._journal = journal
        self._core = core = RaftCore(found.folder.id, config, runtime, journal, self._role_changed)
        self._outbox = outbox = Outbox(core)
        self._elections = Elections(found.folder.id, config, runtime, core, journal, found.promise, outbox)
        self._replication = Replication(config, clock, core, journal, found.store, outbox)
        self._follower = Follower(
            core=core,
            elections=self._elections,
            journal=journal,
            store=found.store,
            state_machine=machine,
            outbox=outbox,
            spawn=spawn,
            installed=self._snapshot_installed,
        )
        self._compaction = Compaction(
            config=config,
            runtime=runtime,
            store=found.store,
            journal=journal,
            members=found.in_force,
            state_machine=machine,
            reserves=found.reserves,
            snapshot_in_use=self._replication.snapshot_in_use,
            spawn=spawn,
        )
        self._scrubber = Scrubber(
            runtime=runtime,
            folder=found.folder,
            store=found.store,
            journal=journal,
            compaction=self._compaction,
            small_files=(found.folder, found.lives, found.promise),
            every_s=config.scrub_every_s,
            may_heal=config.heal,
            spawn=spawn,
        )
        self._applier = Applier(journal, machine, clock, self._compaction)

    def _build_members(self) -> None:
        """Build what knows the other replicas, and what this one does while it leads them."""
        config, runtime, found = self.config, self._runtime, self._recovered
        own = self._own
        contacts = AddressBook(own.peer_address, config.peers, own.folder)
        handshake = Handshake(
            name=config.name,
            identity=found.folder.identity,
            client_address=config.client_address,
            secret=config.secret,
            secret_old=config.secret_old,
            certificate=Certificate(config.tls, runtime.clock),
            bootstrap=found.bootstrap,
            admission=found.admission,
            membership_log=found.in_force,
            lives=found.lives,
            rng=runtime.rng,
            contacts=contacts,
        )
        self._transport = PeerTransport(
            addresses={},
            join=config.join or found.folder.owner.join,
            listen=config.listen or config.peers[config.name],
            handshake=handshake,
            runtime=runtime,
            listener=self,
            frame_bytes_max=config.entry_bytes_max + _FRAME_OVERHEAD_BYTES,
        )
        self._participation = Configuration(
            recovered=found,
            contacts=contacts,
            transport=self._transport,
            outbox=self._outbox,
            elections=self._elections,
            replication=self._replication,
            clock=runtime.clock,
        )
        changes = MemberChanges(
            own_id=found.folder.id,
            own=own,
            in_force=found.in_force,
            journal=found.journal,
            replication=self._replication,
            contacts=contacts,
            clock=runtime.clock,
            timeout_s=config.election_timeout_ms / 1000,
            version=lambda: self._state_machine.version,
            may_heal=config.heal,
            heal_pause_s=config.heal_pause_s,
            transfer=self.transfer_leadership,
            spawn=self._background.spawn,
        )
        self._reports = RawReports(self._outbox.put)
        self._reads = LeaderRounds(self._core, found.journal, self._outbox, self._clock, self._replication)
        self._leadership = Leadership(
            core=self._core,
            journal=found.journal,
            replication=self._replication,
            participation=self._participation,
            changes=changes,
            reads=self._reads,
            applier=self._applier,
            reports=self._reports,
            has_applied=self._has_applied,
        )

    def _build_handlers(self, contacts: AddressBook) -> None:
        """Build what hands each message to the part that it is for."""
        found = self._recovered
        self._questions = FollowerRounds(
            core=self._core,
            journal=found.journal,
            outbox=self._outbox,
            clock=self._clock,
            elections=self._elections,
            connected=self._replication.connected,
            knowing=contacts.witnesses,  # these messages came in the same release
            start=found.lives.start,
        )
        self._handlers: dict[str, m.Handler] = {
            **self._elections.handlers,
            **self._replication.handlers,
            **self._follower.handlers,
            **self._participation.handlers,
            m.REPORT: lambda peer, envelope, body: self._reports.arrived(peer, body["data"]),
            m.READ_INDEX: self._on_read_index,
            m.READ_INDEX_REPLY: self._questions.on_answer,
        }

    async def stop(self) -> None:
        """See `Engine.stop`."""
        if self._is_open:
            self._running = self._is_open = False
            self._end_leadership()
            self._timer.cancel()
            self._stopping = asyncio.ensure_future(self._close())
        if self._stopping is not None:
            await asyncio.shield(self._stopping)

    async def _close(self) -> None:
        """Close the files once no thread works with them any more, and then unlock the folder."""
        await self._transport.stop()
        await self._background.stop()
        self._follower.drop_receiver()
        self._journal.close()
        self._recovered.folder.close()
        self._wake()

    def fail(self, error: BaseException) -> None:
        """Stop permanently (invariant 3)."""
        if self._failure is not None:
            return
        if isinstance(error, Excluded) and Condition.OLDER in error.facts and self.config.heal:
            now, folder = self._recovered.in_force.newest, self._recovered.folder
            found = found_among(error.facts | Condition.HEALS, now, folder.id, self._own, folder.path)
            error = follow(found, self._runtime.disk) or error
        self._failure = error
        self._running = False
        if isinstance(error, RestartRequired):
            logger.warning("begins_again text=%r", str(error))
        elif not is_out_of_memory(error):  # else the process says so while it ends
            logger.critical("engine_failed name=%s error=%r", self.config.name, describe(error))
        self._transport.close_links(f"{self._recovered.folder.id} has failed")
        self._outbox.waiting.clear()
        self._end_leadership()
        refused = [
            (token, False) for token, _ in self._happened.follower_reads
        ] + self._questions.refuse_all()
        # Instead of unreported results.
        self._happened = TurnEvents(leadership_lost=True, follower_reads=refused, failure=error)
        self._wake()
        self._background.spawn(self._transport.stop())

    def _background_done(self) -> None:
        if self._running:
            self._want_tick()

    # The turn.

    def _want_tick(self) -> None:
        """Ask for a turn with a tick and chores, after a deadline, a change of peers, or a rare message."""
        self._tick_wanted = self._has_chores = True
        self._wake()

    def begin_turn(self) -> TurnEvents:
        """See `Engine.begin_turn`."""
        self._turn_at = self._clock.now()
        if self._turn_at >= self._upkeep_at:
            self._has_chores = True
        if self._running:
            try:
                if self._journal.pending:
                    if self._core.leads:  # since just now: this entry begins its term
                        self._send_appends()
                    self._sync()
                if self._outbox.waiting:
                    self._release()
                if self._tick_wanted:
                    self._tick()
                if self._questions.under_way or self._questions.arrived:
                    self._happened.follower_reads += self._questions.take_ended()
            except Exception as error:
                self.fail(error)
        happened, self._happened = self._happened, TurnEvents()
        happened.has_chores = self._has_chores
        return happened

    def _tick(self) -> None:
        core, journal, happened = self._core, self._journal, self._happened
        self._tick_wanted = False
        if self._has_chores:
            self._elections.tick()
            if core.leads:
                self._replication.tick()
        elif core.leads:
            self._replication.commit()
        if journal.applied_index < journal.commit_index:
            happened.applied = self._applier.apply_slice()
            self._has_chores = self._has_chores or self._compaction.is_due
        if journal.pending:
            self._sync()
        self._participation.tick()
        if core.leads:
            self._leadership.tick(happened)
        if journal.applied_index < journal.commit_index:
            self._tick_wanted = True

    def propose(self, parts: Sequence[bytes | memoryview], token: object) -> bool:
        """See `Engine.propose`."""
        command = b"".join((COMMAND, *parts))
        if len(command) - len(COMMAND) > self.config.entry_bytes_max:
            raise ValueError(f"entry of {len(command)} bytes is over {self.config.entry_bytes_max}")
        # No new entries during a transfer: the target must get the whole log.
        if not self._leadership.ready_term or self._leadership.transfer is not None:
            return False
        try:
            index = self._journal.append(command)
        except FatalError as error:  # it may need a new file
            self.fail(error)
            return False
        self._applier.proposed[index] = (self._core.term, token)
        return True

    def expect_read(self) -> None:
        """See `Engine.expect_read`."""
        if not self._is_recovered or (self._reads.has_room and self._questions.has_room):
            self._wake()

    def read_barrier(self, token: object) -> bool:
        """See `Engine.read_barrier`."""
        if not self.is_ready_leader:
            return False
        self._reads.arrived.append(token)
        return True

    def read_at_follower(self, token: object) -> bool:
        """See `Engine.read_at_follower`."""
        return self._running and self._questions.add(token)

    def end_turn(self) -> None:
        """See `Engine.end_turn`."""
        if not self._running:
            return
        try:
            has_chores, self._has_chores = self._has_chores, self._has_chores and self._tick_wanted
            if self._core.leads:
                if has_chores:
                    self._leadership.changes.look()
                if self._leadership.proceed():
                    self._tick_wanted = True
            else:
                if has_chores:
                    self._reports.send(self._core.leader, self._replication.connected)
                if self._questions.arrived:
                    self._questions.begin()
            if self._outbox.waiting:
                self._release()
            if self._journal.pending:
                self._sync()
            now = self._clock.now()
            self.busy_s += now - self._turn_at
            if has_chores:
                if now >= self._upkeep_at or self._compaction.is_due:
                    self._upkeep_at = now + self.config.heartbeat_ms / 1000
                    self._maintain_files()
                self._arm_timer()  # routine only puts deadlines off
        except Exception as error:
            self.fail(error)
            return
        if self._tick_wanted:
            self._wake()

    def _maintain_files(self) -> None:
        """Begin the work on files that is due; once per heartbeat, and as soon as a snapshot is due."""
        self._recovered.admission.set_cluster_version(self._state_machine.version)
        if self._recovered.promise.reached is not None:  # the log may reach as far again as before a damage
            self._recovered.promise.note_synced((self._journal.last_term, self._journal.last_index))
        self._compaction.begin_what_is_due(may_write=not self._follower.is_installing)
        if not self._follower.is_installing:
            self._scrubber.begin_what_is_due(refused_index=self._replication.take_refused())

    def _send_appends(self) -> None:
        """Send the followers what they lack, before the answers that wait for a sync."""
        waiting, self._outbox.waiting = self._outbox.waiting, []
        self._replication.send()
        self._release()
        self._outbox.waiting = waiting

    def _release(self) -> None:
        waiting, self._outbox.waiting = self._outbox.waiting, []
        for peer, envelope in waiting:
            self._transport.send(peer, envelope)

    def _sync(self) -> None:
        began = self._clock.now()
        self._journal.sync()
        self._sync_s.observe(self._clock.now() - began)

    def _arm_timer(self) -> None:
        if self._core.leads:
            due = self._replication.heartbeat_at
        elif self._elections.takes_part:
            due = self._elections.next_event_at()
        else:
            due = self._clock.now() + self.config.heartbeat_ms / 1000
        self._timer.arm(due)

    # Other calls of the user.

    @property
    def is_ready_leader(self) -> bool:
        """See `Engine.is_ready_leader`."""
        return self._is_recovered and self._leadership.ready_term != 0

    def leader_hint(self) -> str | None:
        """See `Engine.leader_hint`."""
        if not self._running:
            return None
        leader = self._core.leader
        if leader == self._recovered.folder.id:
            return self.config.client_address if self._core.leads else None
        if leader is None or leader not in self._replication.connected:
            return None
        return self._participation.contacts.client_address_of(leader)

    @property
    def expects_leader(self) -> bool:
        """See `Engine.expects_leader`."""
        if not self._running or self.is_ready_leader:
            return False
        return self._core.role is not Role.FOLLOWER or self._clock.now() < self._core.hurries_until

    def client_addresses(self) -> tuple[str, ...]:
        """See `Engine.client_addresses`."""
        return self._participation.client_addresses(self.config.client_address) if self._is_recovered else ()

    @property
    def is_in_touch(self) -> bool:
        """See `Engine.is_in_touch`."""
        return self._running and self._elections.leader_is_alive()

    @property
    def is_behind(self) -> bool:
        """See `Engine.is_behind`."""
        return self._running and not self._core.leads and self._elections.behind > 0

    @property
    def age_s(self) -> float | None:
        """See `Engine.age_s`."""
        return self._elections.age_s if self._running else None

    @property
    def has_room(self) -> bool:
        """See `Engine.has_room`."""
        return not self._running or self._recovered.reserves.has_room

    def report(self, data: bytes) -> None:
        """See `Engine.report`."""
        if self._is_recovered:  # else there was no room to start, and nobody is connected
            self._reports.own, self._has_chores = data, True
            self._wake()

    def reports(self) -> Mapping[str, bytes]:
        """See `Engine.reports`."""
        return self._reports.all_of(self._recovered.folder.id)

    async def transfer_leadership(self, target: str | None = None) -> bool:
        """See `Engine.transfer_leadership`."""
        if not self._running or not self._core.leads:
            raise NotLeaderError("this replica does not lead")
        self._wake()
        try:
            return await self._leadership.transfer_to(target)
        finally:
            self._wake()

    async def snapshot(self) -> int:
        """See `Engine.snapshot`."""
        if not self._running:
            raise FatalError("the engine is not running")
        await asyncio.wait([self._compaction.begin()])  # does not cancel the task with the caller
        if not self._running:
            raise FatalError(f"no snapshot was written: {self._failure or 'the engine has stopped'}")
        return self._compaction.written_index()

    async def change_members(self, change: Change) -> None:
        """See `Engine.change_members`."""
        if not self.is_ready_leader:
            raise NotLeaderError("this replica does not lead")
        self._wake()
        await self._leadership.changes.request(change)

    def open_snapshot(self) -> OpenSnapshot:
        """See `Engine.open_snapshot`."""
        return self._recovered.store.open_reader()

    def status(self) -> EngineStatus:
        """See `Engine.status`."""
        if not self._is_recovered:
            return EngineStatus(name=self.config.name)
        core, journal, found, elections = self._core, self._journal, self._recovered, self._elections
        bootstrap, own_id = found.bootstrap, found.folder.id
        own = found.in_force.latest.find(own_id)
        leader = core.leader if elections.leader_is_alive() else None
        return EngineStatus(
            name=self.config.name,
            id=own_id,
            identity=found.folder.identity,
            address=self._participation.contacts.own_address,
            standing=None if own is None else own.standing,
            role=core.role,
            term=core.term,
            leader=None if leader is None else name_of(leader),
            leader_client_address=None if leader is None else self.leader_hint(),
            ready=self.is_ready_leader,
            formed=bootstrap.is_formed,
            first_index=journal.first_index,
            last_index=journal.last_index,
            commit_index=journal.commit_index,
            applied_index=journal.applied_index,
            snapshot_index=self._compaction.snapshot_index,
            log_bytes=journal.log_bytes,
            behind=elections.behind,
            peers=self._participation.peers(leads=core.leads),
            expected=tuple((each.name, each.peer_address) for each in found.in_force.latest.expected),
            missing=tuple(self._participation.missing(has_leader=leader is not None)),
            founded=tuple(sorted(bootstrap.recorded)) if bootstrap.has_founded else (),
            founders=dict(bootstrap.recorded),
            disk_checked_ago_s=self._scrubber.ended_ago_s,
            counters=self._counters(),
            sync_s=self._sync_s,
        )

    def _counters(self) -> dict[str, float]:
        return {
            "syncs": self._sync_s.count,
            "sync_seconds": self._sync_s.total,
            "read_rounds": self._reads.begun,
            "pre_votes_started": self._elections.pre_votes_started,
            "peers_refused": self._transport.refused_count,
            "disk_checks": self._scrubber.rounds,
            "disk_damages": self._scrubber.damages,
            "snapshots_written": self._compaction.written,
            "snapshot_seconds": self._compaction.seconds,
        }

    def at_work(self) -> list[object]:
        """See `Engine.at_work`."""
        transfer = self._leadership.transfer
        return [
            *self._background.tasks,
            *([] if transfer is None else [transfer]),
            *at_work(
                self._reads,
                self._questions,
                self._applier,
                self._compaction,
                self._leadership.changes,
                self._outbox,
                self._replication,
                self._follower,
                self._recovered.reserves,
                self._journal,
                self._transport,
            ),
        ]

    # Called by the transport.

    def peer_up(self, peer: str, start: str) -> None:
        """A connection to a peer is up (`PeerListener`)."""
        self._replication.peer_up(peer, start)
        self._leadership.changes.peer_came()
        self._participation.greet(peer)
        self._want_tick()

    def peer_down(self, peer: str) -> None:
        """The connection to a peer has ended (`PeerListener`)."""
        self._recovered.bootstrap.disconnected(peer)
        self._replication.peer_down(peer)
        self._reports.disconnected(peer)
        self._reads.forget_distance()
        if self._core.leader == peer:
            self._happened.follower_reads += self._questions.refuse_all()
        transfer = self._leadership.transfer
        if transfer is not None and transfer.target == peer:
            transfer.end(succeeded=False)
        if self._running and self._core.leader == peer and self._core.role is Role.FOLLOWER:
            self._elections.leader_connection_lost(peer)
            self._want_tick()

    def peer_message(self, peer: str, envelope: m.Envelope) -> None:
        """A well-formed message of a peer (`PeerListener`)."""
        if not self._running:
            return
        kind = envelope["body"]["type"]
        try:
            self._receive(peer, envelope)
            if kind == m.APPEND:  # others do not change the log
                self._participation.follow_log()
        except Exception as error:
            self.fail(error)
            return
        if kind == m.APPEND_REPLY and self._core.leads:
            if self._changes_nothing(peer):
                return
        elif kind != m.APPEND or not self._elections.was_routine:
            self._has_chores = True
        self._tick_wanted = True
        self._wake()

    def _receive(self, peer: str, envelope: m.Envelope) -> None:
        """Hand a message to the part that it is for (invariant 4).

        Raises:
            FatalError: the message would make this replica truncate committed entries, or says that it was
                removed or has an older copy of its folder.
        """
        body = envelope["body"]
        handle = self._handlers.get(body["type"])
        if handle is not None and (self._elections.takes_part or body["type"] in _HEARD_ALWAYS):
            handle(peer, envelope, body)

    def _on_read_index(self, peer: str, envelope: m.Envelope, body: m.Body) -> None:
        """A follower asks up to where it must apply the log, before it answers reads."""
        self._reads.on_question(peer, envelope["term"], body["number"], is_ready=self.is_ready_leader)

    def _changes_nothing(self, peer: str) -> bool:
        """Whether nothing follows from this follower's answer, such as the second one to the same append."""
        return (
            self._replication.is_served(peer)
            and not (self._reads.under_way or self._outbox.waiting)
            and self._leadership.transfer is None
            and self._leadership.changes.is_idle
        )

    # Called by the parts.

    def _role_changed(self, old: Role, new: Role) -> None:
        """The core's role changes, in the middle of a tick or of a message."""
        logger.info("role_changed from=%s to=%s %r", old.value, new.value, self._core)
        self._has_chores = True
        self._replication.reset()
        if new is Role.LEADER:
            self._follower.drop_receiver()
        if old is Role.LEADER:
            self._end_leadership()

    def _end_leadership(self) -> None:
        """Leadership is lost: so are all open proposals and reads."""
        if self._leadership.end():
            self._happened.leadership_lost = True

    def _snapshot_installed(self, meta: SnapshotMeta) -> None:
        """A snapshot from the leader has replaced state machine and log."""
        self._compaction.note_installed(meta.index)
        self._participation.snapshot_installed(meta)
        self._happened.restored = True
        self._sync()  # from now on the old files of the log are not needed
        self._background.spawn(self._compaction.collect_garbage())
        self._want_tick()
