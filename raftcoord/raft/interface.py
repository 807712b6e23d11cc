"""The interface of consensus for the rest of the system, which does not know the library behind it.

The user of an engine drives it, turn by turn (`turns.py` does that for a replica):

    happened = engine.begin_turn()     results, reads, leadership: handle them, and answer clients
    engine.propose(parts, token)       add an entry to the log; `read_barrier(token)` requests a read, and
                                       `follower_read_barrier(token)` one of a replica that does not lead
    engine.end_turn()                  send and sync the new entries

Invariants:
  1. `StateMachine.apply_entry` is called once for each entry, in the order of the log, on every replica.
  2. An accepted proposal ends once. Either it is committed and applied here, and `TurnEvents.applied` has its
     token. Or `TurnEvents.leadership_lost` is set, and this replica will not learn the outcome.
  3. A read barrier is passed only if this replica was leader at some moment after the call, has applied an
     entry of its own term, and has applied everything that was committed at the moment of the call.
  4. A read at a follower is confirmed only if this replica has applied everything that was acknowledged
     before the call.
"""

from __future__ import annotations

from collections.abc import Callable, Iterable, Iterator, Mapping, Sequence
from enum import Enum
from typing import Any, Protocol

import msgspec

from raftcoord.members.membership import MembershipChange, Suffrage
from raftcoord.runtime.histogram import LATENCY_S_BOUNDS, Histogram
from raftcoord.runtime.tls import NO_FILES, TlsFiles
from raftcoord.storage.errors import ConsensusError


class Role(Enum):
    """The role of a replica in the present term."""

    FOLLOWER = "follower"
    CANDIDATE = "candidate"
    LEADER = "leader"


class NotLeaderError(ConsensusError):
    """This replica is not a ready leader."""


class StateMachine(Protocol):
    """The replicated state. Deterministic and total: an exception stops the replica."""

    @property
    def version(self) -> int:
        """The cluster's version, as far as the log is applied: it decides what new files look like."""

    def apply_entry(self, payload: bytes | memoryview) -> Any:
        """Apply one committed entry; `TurnEvents.applied` has the return value."""

    def begin_snapshot(self) -> Iterator[bytes]:
        """Freeze the state as of now; return its bytes in slices, each cheap to produce.

        Entries may be applied between two slices; the bytes must not show them. Only one snapshot is
        under way at a time; closing the iterator (`close()`) abandons it.
        """

    def restore(self, chunks: Iterable[bytes]) -> None:
        """Replace the whole state by a snapshot. Raises ValueError if that is damaged."""

    def clear(self) -> None:
        """Forget the whole state, also one that was restored in part."""


class TurnEvents(msgspec.Struct):
    """All events since the last turn. The user handles them in the order of the fields.

    leadership_lost  This replica was a ready leader and is not any more, or it has stopped. If a proposal was
                     not applied, its outcome is unknown: a later leader may or may not commit it. Reads fail.
    restored         A snapshot from the leader has replaced the state machine.
    applied          For each entry, in the order of the log: the return value of `apply_entry`, and the token
                     if this replica proposed it in its present leadership, else None.
    reads            The tokens of the read barriers that were passed.
    follower_reads   The tokens of reads at a follower, each with whether the state may be read for it now. If
                     not, only the leader can answer it.
    ready_term       Not 0: this replica is leader in this term, and has applied an entry of it. It may serve.
    failure          The engine has stopped with this error, and will not acknowledge anything any more.
    has_chores       Look after what seldom changes. Set once in a heartbeat, and after any rare event.
    """

    leadership_lost: bool = False
    restored: bool = False
    applied: list[tuple[Any, Any]] = []
    reads: list[Any] = []
    follower_reads: list[tuple[Any, bool]] = []
    ready_term: int = 0
    failure: BaseException | None = None
    needs_housekeeping: bool = False


class EngineConfig(msgspec.Struct, frozen=True, kw_only=True):
    """The settings of one replica.

    `peers` maps names to peer addresses "host:port", this replica's included. It says who forms a new
    cluster. Once the cluster has formed, the members are in its log, and these addresses are hints. A
    replica that joins a cluster has the peer address of any member in `join` instead. The other members learn
    `client_address`, so that each can name the leader to a client.
    """

    name: str
    data_dir: str
    peers: Mapping[str, str]
    client_address: str
    secret: str = ""
    secret_old: str | None = None  # accepted as well, while the secret is changed
    tls: TlsFiles = NO_FILES
    join: tuple[str, ...] = ()
    found: bool = False  # a cluster of this replica alone, without time for others to object
    listen: str | None = None  # where to accept peers; the own entry in `peers` if None
    heartbeat_ms: int = 75
    election_timeout_ms: int = 400
    segment_bytes: int = 16 * 1024 * 1024
    snapshot_log_bytes: int = 64 * 1024 * 1024
    snapshot_log_entries: int = 500_000
    trailing_log_bytes: int = 4 * 1024 * 1024
    entry_bytes_max: int = 12 * 1024 * 1024
    snapshot_chunk_bytes: int = 256 * 1024
    scrub_every_s: float = 86_400
    heal: bool = True  # go on with a damaged or lost disk, if the others can send what it lacks
    heal_pause_s: float = 60.0  # before the same replica gets its place back again; then four times as long


class PeerStatus(msgspec.Struct, frozen=True):
    """A replica's knowledge of another one.

    `id` is its name for the consensus: while a member is replaced, there are two with the same name.
    `match_index` is None except on the leader; `problem` says why the last connection ended.
    """

    name: str
    address: str
    connected: bool
    match_index: int | None = None
    problem: str | None = None
    id: str = ""
    standing: Suffrage = "voter"
    client_address: str = ""


class EngineStatus(msgspec.Struct, frozen=True):
    """A consistent view of one replica. Indexes count log entries. Before it has recovered, it has a `name`.

    `leader` is None if the replica has not heard from one within the election timeout. `behind` is how many
    entries it lacks of those that its leader had committed a second ago. `standing` is None if the replica is
    no member by its own log. `expected` are the names of replicas that may join. `missing` says, before this
    replica takes part, what it waits for. `founded` are the names of those who began the cluster, if that was
    while this process ran. `founders` are the identities of all who began it, by name. No other cluster has
    the same ones, also if it was restored from a backup of this one. `sync_s` has the times that the syncs of
    its log took. `disk_checked_ago_s` is None until all files were read again once.
    """

    name: str
    identity: str = ""
    role: Role = Role.FOLLOWER
    term: int = 0
    leader: str | None = None
    leader_client_address: str | None = None
    ready: bool = False
    formed: bool = False
    first_index: int = 0
    last_index: int = 0
    commit_index: int = 0
    applied_index: int = 0
    snapshot_index: int = 0
    log_bytes: int = 0
    behind: int = 0
    peers: tuple[PeerStatus, ...] = ()
    id: str = ""
    address: str = ""
    standing: Suffrage | None = "voter"
    expected: tuple[tuple[str, str], ...] = ()
    missing: tuple[str, ...] = ()
    founded: tuple[str, ...] = ()
    founders: Mapping[str, str] = {}
    disk_checked_ago_s: float | None = None
    counters: Mapping[str, float] = {}
    sync_s: Histogram = msgspec.field(default_factory=lambda: Histogram(LATENCY_S_BOUNDS))

    def members(self, *, voters: bool = False) -> dict[str, str]:
        """Return the names of all replicas that apply the log, or of the voters among them, by their ids.

        While a member is replaced, two have the same name. Then their ids take its place: operators must see
        which of them is meant.
        """
        replicas = [(self.id, self.name, self.standing)]
        replicas += [(peer.id, peer.name, peer.standing) for peer in self.peers]
        names = [name for _, name, _ in replicas]
        return {
            member_id or name: name if names.count(name) == 1 else member_id
            for member_id, name, standing in replicas
            if standing == "voter" or not voters
        }


class OpenSnapshot(Protocol):
    """The file of a snapshot, open for reading."""

    @property
    def index(self) -> int:
        """The last entry that it covers."""

    @property
    def term(self) -> int:
        """The term of that entry."""

    @property
    def size_bytes(self) -> int: ...

    @property
    def path(self) -> str:
        """Where the file is, until a newer snapshot replaces it."""

    async def read_in_thread(self, offset: int, length: int) -> bytes:
        """Return `length` bytes from `offset`; fewer only at the end.

        However this ends, nothing reads from the file any more. Raises FatalError.
        """

    def close(self) -> None: ...


class Engine(Protocol):
    """One replica's part in the consensus.

    Attributes:
        busy_s: how long its turns have taken so far, with what its user did in them.
    """

    busy_s: float

    async def start(self, wake: Callable[[], None]) -> None:
        """Recover from disk, then listen and connect.

        Args:
            wake: asks for a turn in a later iteration of the event loop. A call during a turn, before
                `end_turn`, needs no other turn.

        Raises:
            FatalError: the data folder cannot be used; the message says why and what to do.
            OSError: listening on the peer address failed.
        """

    async def stop(self) -> None:
        """Stop at once. A leader should transfer its leadership before that.

        One more turn reports how everything has ended. This returns after the disk work that is under way:
        then the data folder can be used again. If the caller is cancelled, the stop continues, and a second
        call waits for it.
        """

    def fail(self, error: BaseException) -> None:
        """Stop permanently, as after a failure of its own. Must not be called within a turn."""

    def begin_turn(self) -> TurnEvents:
        """Handle messages, apply committed entries, and return all events since the last turn."""

    def propose(self, parts: Sequence[bytes | memoryview], token: object) -> bool:
        """Between the two halves of a turn: append one entry, whose payload these parts are together.

        `token` comes back with its result (invariant 2).

        Returns False if this replica is not a ready leader, transfers its leadership, or fails.
        The caller may try again in a later turn.
        """

    def expect_read(self) -> None:
        """A read waits for a turn: ask for one, unless the read must wait for a round that is under way."""

    def read_barrier(self, token: object) -> bool:
        """Between the two halves of a turn: `token` comes back when a read is linearizable (invariant 3).

        Returns False if this replica is not a ready leader.
        """

    def follower_read_barrier(self, token: object) -> bool:
        """Between the two halves of a turn: `token` comes back when a read of this follower is linearizable.

        If that takes too long, or the leader is lost, it comes back as refused (`TurnEvents.follower_reads`).

        Returns False if this replica leads, is behind, or has no leader that it can ask.
        """

    def end_turn(self) -> None:
        """Send and sync new entries, and arrange for the next turn."""

    @property
    def is_ready_leader(self) -> bool:
        """Whether this replica leads and has applied an entry of its own term."""

    def leader_hint(self) -> str | None:
        """Return the client address of the leader, or None if it is unknown."""

    @property
    def expects_leader(self) -> bool:
        """Whether an election goes on, and probably ends soon, perhaps with this replica as leader."""

    def client_addresses(self) -> tuple[str, ...]:
        """Return the client addresses of all members, as far as they are known."""

    @property
    def has_leader_contact(self) -> bool:
        """Whether this replica leads, or heard its leader within the election timeout."""

    @property
    def is_behind(self) -> bool:
        """Whether this replica has not applied what its leader had committed a second ago."""

    @property
    def staleness_s(self) -> float | None:
        """How old the state of this replica is at most, about; None if it lacks an unknown part."""

    @property
    def has_room(self) -> bool:
        """Whether the disk of this replica has room for its next snapshot."""

    def report(self, data: bytes) -> None:
        """Tell the present leader, and each later one, facts of this replica. The newest report counts."""

    def reports(self) -> Mapping[str, bytes]:
        """Return the newest report of this replica and, on the leader, of each connected one, by name."""

    async def transfer_leadership(self, target: str | None = None) -> bool:
        """Let `target`, or the most up-to-date follower, take over; return whether that succeeded in time.

        Raises:
            NotLeaderError: this replica is not the leader.
            ValueError: `target` is not another member.
        """

    async def change_members(self, change: MembershipChange) -> None:
        """As leader, change the members: return when that is committed. What follows from it needs no more
        calls.

        Args:
            change: makes the next value of the present one; see `membership.py`.

        Raises:
            NotLeaderError: this replica is not the leader, or lost the leadership; the change may take
                effect.
            RequestImpossible: the change would do harm, or cannot be made; nothing was changed.
        """

    async def snapshot(self) -> int:
        """Write a snapshot now and return its index. If one is being written, wait for that.

        Raises:
            FatalError: the engine is not running, or the snapshot failed, which stops it.
            RequestImpossible: the disk has no room for it.
        """

    def open_snapshot(self) -> OpenSnapshot:
        """Open the newest snapshot's file, which stays readable when a newer one replaces it.

        Raises:
            FatalError: there is no snapshot, or the file cannot be opened.
        """

    def status(self) -> EngineStatus: ...

    def at_work(self) -> list[object]:
        """Return the parts that are not at rest; none when all work is done."""
