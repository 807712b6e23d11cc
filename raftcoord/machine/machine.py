"""The machine: one batch of commands in, results and effects out.

Invariants:
  1. Deterministic: equal batches in equal order give equal results, effects and snapshots.
  2. Total: if an entry decodes as a batch, each command gets a result. If it does not, `apply_entry` raises
     before anything is changed: a replica that skipped the entry would differ from the others. It also raises
     at a rise to a version that this release does not know, after the commands before it.
  3. Time comes from the batches, and never goes back. A batch first expires the objects that are due at its
     time, at most `EXPIRIES_PER_BATCH_MAX` (the next one expires the rest). Then it releases a part of what
     ended sessions still hold (`session_cleanup.py`), and applies its commands.
"""

from __future__ import annotations

from collections.abc import Callable, Generator, Iterable, Iterator
from functools import partial
from itertools import chain, islice
from typing import Any, Final

from raftcoord.machine import session_cleanup
from raftcoord.machine.cluster import ClusterOperations, MachineError
from raftcoord.machine.context import Context
from raftcoord.machine.object_kind import Handler, ObjectKind, Query
from raftcoord.machine.outcome import (
    CANCELLED,
    DONE,
    OK,
    Applied,
    Result,
    SessionView,
)
from raftcoord.machine.session import Session
from raftcoord.machine.session_cleanup import SessionCleanup
from raftcoord.machine.sizes import size_of_stored
from raftcoord.machine.snapshot import (
    FORMAT,
    FORMAT_VERSION,
    IncompatibleSnapshot,
    parse_header,
    read_values,
    write_slices,
)
from raftcoord.machine.tokens import Tokens
from raftcoord.protocol import quota
from raftcoord.protocol.authorization import OpenTokenSession
from raftcoord.protocol.errors import Code
from raftcoord.protocol.operation import Operation
from raftcoord.protocol.quota import QuotaState, SetFullness, SetStoreLimit
from raftcoord.protocol.requests import DECODE_ERRORS, Command, Operations, entry_decoder
from raftcoord.protocol.sessions import (
    Cancel,
    ClientNames,
    CloseSession,
    Confirm,
    ExpireSessions,
    OpenSession,
    Return,
)
from raftcoord.protocol.tokens import ANONYMOUS
from raftcoord.protocol.versions import BATCHED_CLEANUP_SINCE, READER_QUOTA_SINCE, THIS_RELEASE, Release

SESSIONS_MAX: Final = 100_000
EXPIRIES_PER_BATCH_MAX: Final = 10_000  # since version 2 also at most `RELEASED_PER_BATCH_MAX`
_SESSIONS: Final = "sessions"
_LOAD_BATCH_OBJECTS: Final = 100  # objects of a snapshot

_UNAUTHENTICATED: Final[Result] = (int(Code.UNAUTHENTICATED), None)
_SESSION_LOST: Final[Result] = (int(Code.SESSION_LOST), None)
_TOO_MANY_UNCONFIRMED: Final[Result] = (int(Code.LIMIT), "too many unconfirmed sequences in this session")
_READER_QUOTA_EXCEEDED: Final[Result] = (
    int(Code.LIMIT),
    "too many calls wait, or are unconfirmed, of this token, which permits only to read",
)
_NOT_A_SESSION_COMMAND: Final[Result] = (int(Code.MALFORMED), "not a command of a session")
_STORE_FULL: Final[Result] = (int(Code.STORE_FULL), None)
_WAITING_CODE: Final = int(Code.WAITING)
_SESSION_CLOSED: Final[Result] = (OK, None)  # told from others by its identity: it is not stored


class Machine:
    """The replicated state.

    Args:
        kinds: the kinds of objects that it holds.
        release: which versions of a cluster it knows.

    Attributes:
        requests: the operations that clients may ask for.
        run: the number of this process in comparisons; 0: it takes no part.
        clock: the time of the cluster now, about. Only answers to reads depend on it.
        wall_clock: the time of day, likewise.
        tokens: what the log says of tokens, and of who needs one.
    """

    def __init__(self, kinds: Iterable[type[ObjectKind[Any]]], release: Release = THIS_RELEASE) -> None:
        self._kind_classes = tuple(kinds)
        self.release = release
        self.run_id = 0
        self.clock: Callable[[], int] = lambda: 0
        self.wall_clock: Callable[[], int] = lambda: 0
        self.clear()
        self.requests: Operations = frozenset([*self._handlers, *self._queries])
        self._decode_entry = entry_decoder(frozenset([*self._leader_handlers, *self._handlers]))

    def clear(self) -> None:
        """Forget the whole state."""
        self._context = context = Context()
        context.clock, context.wall_clock = lambda: self.clock(), lambda: self.wall_clock()
        cluster = ClusterOperations(
            context, self.release, run=lambda: self.run_id, freeze=self.begin_snapshot
        )
        self._kinds = tuple(kind(context) for kind in self._kind_classes)
        self._session_cleanup = SessionCleanup(context, self._kinds)
        self.tokens = Tokens(context, self._end_sessions_of)
        context.permits = self.tokens.permits
        self._handlers: dict[type[Operation[Any]], Handler] = {
            CloseSession: self._close_session,
            Confirm: lambda session, sequence, operation: DONE,
            Cancel: lambda session, sequence, operation: context.cancel(session, sequence, operation.target),
            Return: self._return_items,
        }
        self._leader_handlers: dict[type[Operation[Any]], Callable[[Any], Result]] = {
            OpenSession: self._open_session,
            OpenTokenSession: lambda operation: self._open_session(operation, operation.token),
            ExpireSessions: self._expire_sessions,
            SetFullness: self._set_quota_state,
            SetStoreLimit: self._set_store_limit,
            **cluster.handlers,
            **self.tokens.handlers,
        }
        self._queries: dict[type[Operation[Any]], Query] = {ClientNames: self._client_names}
        self._follower_queries: dict[type[Operation[Any]], Query] = {}
        for kind in self._kinds:
            self._handlers.update(kind.handlers)
            self._leader_handlers.update(kind.leader_handlers)
            self._queries.update(kind.queries)
            self._follower_queries.update(kind.follower_queries)
        self._by_nonce: dict[bytes, int] = {}

    def __repr__(self) -> str:
        return f"<Machine now_ms={self.now_ms} {self.counts()}>"

    @property
    def is_at_rest(self) -> bool:
        """Whether all sessions have ended, and only the objects that outlive them are left."""
        return not self._by_nonce and self._context.is_at_rest

    @property
    def now_ms(self) -> int:
        """The largest stamp of all batches so far."""
        return self._context.now_ms

    @property
    def version(self) -> int:
        """The cluster's version, as far as the log is applied."""
        return self._context.metadata.get("version", 1)

    @property
    def identity(self) -> str | None:
        """What tells this cluster from others; empty if nothing does, and None if it is not known yet."""
        identity = self._context.metadata.get("identity")
        return f"{identity:x}" if identity else None if identity is None else ""

    @property
    def is_new(self) -> bool:
        """Whether the cluster has given out no number yet, not even to a session."""
        return not self._context.number

    @property
    def comparisons(self) -> int:
        """The number of the last comparison that has begun."""
        return self._context.metadata.get("comparisons", 0)

    @property
    def store_bytes(self) -> int:
        """How much the store holds: about what it takes in memory, and never less than in a snapshot."""
        return self._context.store_bytes

    @property
    def quota_used_bytes(self) -> int:
        """How much of the store is filled: all but what those hold who may only read."""
        return max(0, self._context.store_bytes - self._context.reader_quota.held_bytes)

    @property
    def backup_ms(self) -> int | None:
        """When the newest good backup was taken, in the time of the cluster; None if there was none."""
        return self._context.metadata.get("backup_ms")

    def queue_stats(self, name: bytes) -> tuple[int, int]:
        """Return how many items wait in a queue, and how often this process has seen some taken."""
        queue: Any = self._context.kinds["queues"].table.get(name)
        return (0, 0) if queue is None else (queue.size, queue.take_count)

    def dead_letters(self) -> Iterator[tuple[bytes, bytes]]:
        """Yield the names of queues, each with the queue for its dead letters, as of now."""
        for name, queue in list(self._context.kinds["queues"].table.items()):
            yield name, queue.options.dead_letters or b""

    @property
    def schedules(self) -> Any:
        """The schedules, of which the leader looks what is due."""
        return self._context.kinds["schedules"]

    @property
    def quota_state(self) -> QuotaState:
        """How full the store is, as the log says."""
        return QuotaState(self._context.metadata.get(quota.QUOTA_STATE_KEY, 0))

    @property
    def store_limit(self) -> int | None:
        """The limit of the store that the log names, 0 for none; None if it names none yet."""
        return self._context.metadata.get(quota.STORE_LIMIT_KEY)

    @property
    def counts_detected_limits(self) -> bool:
        """Whether limits of the store count that were only detected (`SetStoreLimit`)."""
        return bool(self._context.metadata.get(quota.DETECTED_LIMITS_KEY))

    def next_deadline_ms(self) -> int | None:
        """Return the time at which a batch, even an empty one, would change an object; None: never.

        If it is not after `now_ms`, more was due than one batch expires or releases.
        """
        return self._context.deadlines.next_ms() if self._session_cleanup.is_at_rest else 0

    # Applying.

    def apply_entry(self, payload: bytes | memoryview) -> Applied:
        """Apply one log entry: msgpack of `[now_ms, [command, …]]`.

        Raises:
            MachineError: it needs a newer release; the text says which, if that is known.
        """
        try:
            now_ms, commands = self._decode_entry(payload)
        except DECODE_ERRORS as error:
            raise MachineError(
                f"raftcoord {self.release.name} cannot read an entry of the log ({error}): install the "
                "release that the other replicas run, and start this one again"
            ) from None
        return self.apply(now_ms, commands)

    def apply(self, now_ms: int, commands: list[Command[Any]]) -> Applied:
        """Apply the commands of one batch in order.

        Args:
            now_ms: cluster time in milliseconds, as the leader stamped it.
        """
        context = self._context
        applied = context.applied = Applied()
        context.now_ms = max(context.now_ms, now_ms)
        if context.now_ms >= context.revision_times.next_ms:
            context.record_revision_time()
        if context.deadlines:
            self._expire()
        self._session_cleanup.begin_batch()
        applied.results = [self._apply_command(command) for command in commands]
        return applied

    def _expire(self) -> None:
        context = self._context
        limit = EXPIRIES_PER_BATCH_MAX
        if context.version >= BATCHED_CLEANUP_SINCE:
            limit = min(limit, session_cleanup.RELEASED_PER_BATCH_MAX)
        for _ in range(limit):
            due = context.deadlines.pop_due(context.now_ms)
            if due is None:
                return
            kind, name = due
            kind.expire(name)

    def _apply_command(self, command: Command[Any]) -> Result:
        context, operation, sequence = self._context, command.operation, command.sequence
        session = context.sessions.get(command.session)
        if session is None or session.is_ending:
            return self._apply_without_session(command.session, operation)
        handler = self._handlers.get(type(operation))
        if handler is None or not sequence:
            return _NOT_A_SESSION_COMMAND
        context.touch(session)
        if command.acked != session.floor:
            size_bytes = session.size_bytes
            ended = session.confirm(command.acked)
            if session.size_bytes != size_bytes:
                context.store_bytes += session.size_bytes - size_bytes
                if session.is_reader:
                    context.reader_quota.charge(session.token, session.size_bytes - size_bytes)
            for loan in ended:
                loan.kind.confirm_loan(loan)
        if sequence in session.results or sequence in session.waits or sequence <= session.floor:
            context.account_results(session)
            return session.cached_result(sequence)  # it was applied before, and is not applied again
        if not session.has_room_for(operation) and type(operation) is not CloseSession:
            context.account_results(session)
            return _TOO_MANY_UNCONFIRMED
        if session.is_reader and not self._has_room_for_reader(session, operation):
            context.account_results(session)
            return _READER_QUOTA_EXCEEDED
        if context.metadata.get(quota.QUOTA_STATE_KEY) and self.quota_state.rejects(operation.stores):
            result = _STORE_FULL  # behind the stored answers: what took effect is never told to be refused
        else:
            result = handler(session, sequence, operation)
            if operation.is_read:
                result = context.cacheable_result(session, operation, result)
        if result[0] == _WAITING_CODE:
            context.account_results(session)
        elif result is not _SESSION_CLOSED:
            context.cache_result(session, sequence, result)
        return result

    def _has_room_for_reader(self, session: Session, operation: Operation[Any]) -> bool:
        if type(operation) is CloseSession:
            return True
        return self._context.reader_quota.has_room_for(session.token, gives_back=operation.gives_back)

    def _apply_without_session(self, session_id: int, operation: Operation[Any]) -> Result:
        handler = self._leader_handlers.get(type(operation))
        if handler is None:
            return _SESSION_LOST
        if session_id:
            return _NOT_A_SESSION_COMMAND
        before = self.version, self.tokens.changes
        result = handler(operation)
        if before != (self.version, self.tokens.changes):
            self._recount_readers()
        return result

    def _expire_sessions(self, operation: ExpireSessions) -> Result:
        sessions = map(self._context.sessions.get, dict.fromkeys(operation.sessions))
        self._end_sessions([session for session in sessions if session is not None])
        return DONE

    def _set_quota_state(self, operation: SetFullness) -> Result:
        self._context.metadata[quota.QUOTA_STATE_KEY] = operation.fullness
        return DONE

    def _set_store_limit(self, operation: SetStoreLimit) -> Result:
        self._context.metadata[quota.STORE_LIMIT_KEY] = operation.bytes_max
        self._context.metadata[quota.DETECTED_LIMITS_KEY] = int(operation.counts_detected)
        return DONE

    # Sessions.

    def _open_session(self, operation: OpenSession | OpenTokenSession, token: str = ANONYMOUS) -> Result:
        context, nonce = self._context, operation.nonce
        existing = self._by_nonce.get(nonce)
        if existing is not None:
            return (OK, existing) if context.sessions[existing].token == token else _UNAUTHENTICATED
        if not self.tokens.admits(token):
            return _UNAUTHENTICATED
        is_reader = self._is_read_only(token)
        if len(context.sessions) >= SESSIONS_MAX or (
            is_reader and not context.reader_quota.has_room_for(token)
        ):
            return int(Code.LIMIT), "too many sessions"
        session_id = context.next_number()
        session = context.sessions[session_id] = Session(
            session_id, nonce, operation.ttl_ms, operation.client_name, context.cow.generation, token
        )
        session.is_reader = is_reader
        context.grow_session(session, size_of_stored(session.fields()))
        self._by_nonce[nonce] = session_id
        view = SessionView(session_id, operation.ttl_ms, operation.client_name, nonce, token)
        context.applied.opened.append(view)
        return OK, session_id

    def _is_read_only(self, token: str) -> bool:
        """Whether a session with this token has no room but that for readers."""
        return self._context.version >= READER_QUOTA_SINCE and self.tokens.is_read_only(token)

    def _recount_readers(self) -> None:
        self._context.reader_quota.recount(self._context.sessions.values(), self._is_read_only)

    def _close_session(self, session: Session, sequence: int, operation: CloseSession) -> Result:
        self._end_sessions([session])
        return _SESSION_CLOSED

    def _end_sessions_of(self, token: str) -> None:
        self._end_sessions([session for session in self._context.sessions.values() if session.token == token])

    def _end_sessions(self, sessions: list[Session]) -> None:
        alive = [session for session in sessions if not session.is_ending]
        for session in alive:
            del self._by_nonce[session.nonce]
        self._session_cleanup.end(alive)

    def _return_items(self, session: Session, sequence: int, operation: Return) -> Result:
        count = sum(kind.return_items(session, operation.target) for kind in self._kinds)
        if count:
            self._context.replace_result(session, operation.target, CANCELLED)
        return OK, count

    # Reading.

    def query(self, operation: Operation[Any]) -> Result | None:
        """Answer a read from the present state; None if only a wait in the log can answer it."""
        return self._queries[type(operation)](operation)

    @property
    def logged_operations(self) -> Operations:
        """The operations of clients that the log may have."""
        return frozenset(self._handlers)

    @property
    def read_operations(self) -> Operations:
        """The operations that `query` answers."""
        return frozenset(self._queries)

    def follower_query(self, operation: Operation[Any]) -> Result | None:
        """Answer a read that any replica may answer, leader or not; see `ObjectKind.on_follower_read`."""
        return self._follower_queries[type(operation)](operation)

    @property
    def follower_operations(self) -> Operations:
        """The operations that `follow` answers."""
        return frozenset(self._follower_queries)

    def _client_names(self, operation: ClientNames) -> Result:
        sessions = (self._context.sessions.get(identifier) for identifier in operation.sessions)
        return OK, ["" if session is None else session.client_name for session in sessions]

    def sessions(self) -> Iterator[SessionView]:
        """Yield the sessions that have not ended, in the order in which they were opened."""
        for session in self._context.sessions.values():
            if not session.is_ending:
                yield SessionView(
                    session.id, session.ttl_ms, session.client_name, session.nonce, session.token
                )

    def token_of(self, session: int) -> str | None:
        """Return the name of the token with which a session was opened; None if there is no such session."""
        stored_session = self._context.sessions.get(session)
        return None if stored_session is None else stored_session.token

    def counts(self) -> dict[str, int]:
        """Return how many sessions, waiters and objects there are."""
        sessions = self._context.sessions
        counts = {kind.tag: len(kind.table) for kind in self._kinds if kind.has_objects}
        counts["sessions"] = len(sessions)
        counts["waiters"] = self._context.waiter_count
        counts["answers"] = sum(len(session.results) for session in sessions.values())
        return counts

    # Snapshots.

    def begin_snapshot(self) -> Generator[bytes]:
        """Freeze the state as of now and return its bytes in slices; one snapshot at a time.

        A second snapshot ends the first one, whose iterator then raises `SnapshotSuperseded`.
        """
        context = self._context
        tables: list[tuple[str, list[Any]]] = [(_SESSIONS, list(context.sessions.values()))]
        tables += [(kind.tag, kind.snapshot_objects()) for kind in self._kinds]
        tables.append((self.tokens.tag, self.tokens.snapshot_objects()))
        header = [
            FORMAT,
            FORMAT_VERSION,
            self.release.first_releases[context.version - 1],
            context.now_ms,
            context.number,
            dict(context.metadata),
            # Without empty tables: a newer release, which has more kinds, must give the same bytes.
            [[tag, len(items)] for tag, items in tables if items],
        ]
        items = chain.from_iterable(items for _, items in tables)
        return write_slices(header, items, context.cow, context.cow.begin())

    def restore(self, chunks: Iterable[bytes]) -> None:
        """Replace the whole state by a snapshot.

        Raises:
            ValueError: it is damaged, or needs another release; the state is then undefined.
        """
        values = read_values(chunks)
        self.clear()  # a snapshot under way goes on: its objects do not change any more
        try:
            self._restore_values(values)
        except IncompatibleSnapshot:
            raise
        except (*DECODE_ERRORS, KeyError, IndexError, AttributeError, StopIteration) as error:
            raise ValueError(f"not a snapshot of this machine: {error!r}") from None

    def reset_for_restore(self, number: int, *, without_tokens: bool = False) -> None:
        """Turn the state into that of a new cluster: no sessions, and all numbers go on above `number`.

        The old cluster continued after this state was saved. The fences, revisions, sessions and offsets that
        it gave out since then must not be valid here. So `number` must be larger than all of them. Tokens
        that were removed since then come back, unless there are to be none.

        Raises:
            ValueError: this state has counted further already; it is then undefined.
        """
        context = self._context
        if context.number >= number:
            raise ValueError(f"the store has counted up to {context.number}, which is not below {number}")
        context.applied = Applied()
        context.metadata["identity"] = context.metadata.get("identity") or number
        context.number = number  # before the sessions end: that may take new numbers
        for kind in self._kinds:
            kind.advance_counters(number)
        if without_tokens:
            self.tokens.remove_all()
        self._by_nonce.clear()
        self._session_cleanup.end_all()

    def _decode_session(self, fields: list[Any]) -> Session:
        context = self._context
        session = Session.decode(fields, context.cow.generation, context.kinds)
        context.sessions[session.id] = session
        if not session.is_ending:
            self._by_nonce[session.nonce] = session.id
        return session

    def _restore_values(self, values: Iterator[Any]) -> None:
        context = self._context
        header = parse_header(next(values))
        context.now_ms = header.now_ms
        context.metadata.update(header.facts)
        if context.version > self.release.max_version:
            raise IncompatibleSnapshot(self.release.upgrade_message(header.release, context.version))
        loaders: dict[str, Callable[[Iterable[list[Any]]], None]] = {
            kind.tag: kind.load for kind in self._kinds
        }
        loaders[_SESSIONS] = partial(context.load, self._decode_session)
        loaders[self.tokens.tag] = partial(context.load, self.tokens.decode)
        for tag, count in header.counts.items():
            while count:
                part = list(islice(values, min(count, _LOAD_BATCH_OBJECTS)))
                if not part:
                    raise ValueError("the snapshot has fewer objects than it says")
                loaders[tag](part)
                count -= len(part)
        context.number = header.number
        self.tokens.observe_mode.on_restored()
        self._session_cleanup.on_restored()
        self._recount_readers()
        for kind in self._kinds:
            kind.table.finish_load()
            kind.on_restored()
        for _ in values:
            raise ValueError("the snapshot has data after its last object")
