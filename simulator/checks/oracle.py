"""Test oracle: replays the log on the reference model to check every result and every read.

Each entry is applied to the model (`model/store.py`) once, when the first replica applies it. That fixes the
result of each of its commands.

Checked invariants:
  1. Every result and effect of the state machine matches the model.
  2. A client's command is in the log, and its response is the result that the log recorded for it.
  3. The log respects real time. A command that is sent after another command was acknowledged comes later in
     the log, and a read sees no state older than what was acknowledged before it was sent. The log order is
     therefore a linearization of the history.
"""

from collections.abc import Callable, Container, Iterator
from typing import Any, Final

from msgspec.structs import asdict

from raftcoord.machine import Applied, Machine
from raftcoord.machine.outcome import Completed
from raftcoord.objects.barrier.operations import Leave
from raftcoord.objects.kinds import KINDS
from raftcoord.objects.schedule.operations import TakeTurns
from raftcoord.objects.store.operations import Commit, UseReserve
from raftcoord.protocol.authorization import OpenSessionMapped, OpenTokenSession
from raftcoord.protocol.cluster import SetEpoch, SetEpochRange
from raftcoord.protocol.errors import Code
from raftcoord.protocol.fenced import unfenced
from raftcoord.protocol.operation import LeaderOperation, Operation, name_of
from raftcoord.protocol.quota import QuotaState, SetFullness, SetPrefixQuota, SetStoreLimit
from raftcoord.protocol.requests import Command, entry_decoder
from raftcoord.protocol.sessions import Cancel, CloseSession, ExpireSessions, OpenSession
from raftcoord.testing.world.violation import Violation
from simulator.kinds import MODELS
from simulator.kinds.queue_model import Queues
from simulator.kinds.schedule import Schedules
from simulator.model import limits
from simulator.model.cluster import ClusterModel
from simulator.model.store import (
    Model,
    ObjectKey,
    OperationResult,
    Session,
    Wait,
    compare,
    has_unknown_numbers,
    matches_read,
    object_key_of,
)
from simulator.model.tokens import TokenModel

_decode: Final = entry_decoder(
    Machine(KINDS).requests
    | {OpenSession, OpenTokenSession, OpenSessionMapped}
    | {ExpireSessions, SetFullness, SetStoreLimit, TakeTurns}
    | {SetEpoch, SetEpochRange, SetPrefixQuota}
    | ClusterModel.operations
    | TokenModel.operations
)
_NON_FINAL_CODES: Final = frozenset(
    {Code.WAITING, Code.NOT_LEADER, Code.BUSY, Code.SHUTTING_DOWN, Code.SESSION_LOST}
)

Key = tuple[int, int]  # session, sequence


class Oracle:
    """Checks applied entries and client responses against the reference model.

    Args:
        on_holders: called after each entry that made a grant or ended a session. It receives the fencing
            tokens that are held or were voided without notification, and a description of the entry.
        on_expired: called with each session that expires.
    """

    def __init__(
        self,
        on_holders: Callable[[set[int], str], None] = lambda *_: None,
        on_expired: Callable[[int], None] = lambda _: None,
    ) -> None:
        self.model = Model(MODELS)
        self.model.is_read_only = lambda session: self.tokens.is_read_only(
            self.tokens.owners.get(session, "")
        )
        self.cluster = ClusterModel()
        self.tokens = TokenModel()
        self.model.owner_of, self.model.permits = self.tokens.owners.__getitem__, self.tokens.permits
        self.index = 0  # the last entry applied to the model
        self.acknowledged_index = 0  # the highest index that any client has observed
        self.final_results: dict[Key, tuple[int, Any, int]] = {}  # code, payload, index
        self._refusals: dict[Key, tuple[int, Any, int]] = {}  # the latest result that no session stores
        self.waited: set[Key] = set()  # the commands that the log has made wait
        self._on_holders, self._on_expired = on_holders, on_expired
        self._holder_changes: list[str] = []  # grants and session ends in the current entry
        self._nonces: dict[bytes, int] = {}
        self.ttls_ms: Container[int] = range(1 << 63)  # the allowed session TTLs
        self.last_number = 0  # the highest session id, revision or fencing token issued
        # `last_number` at the start of a transaction. Its changes may wake waiters, whose numbers interleave
        # with its own, so all of them are compared with this floor.
        self._floor: int | None = None
        self._assigned_number: int | None = None  # the number issued in the result being compared
        self._versions: dict[ObjectKey, list[tuple[int, Any]]] = {}

    def __repr__(self) -> str:
        return (
            f"<Oracle index={self.index} acknowledged={self.acknowledged_index} "
            f"results={len(self.final_results)}>"
        )

    # The log.

    def apply_no_op(self, index: int) -> None:
        """Advance past an entry that has no commands."""
        self.index = index

    def apply_entry(
        self, index: int, payload: bytes, applied: Applied, postponed: Container[Key] = ()
    ) -> None:
        """Apply the next entry to the model and compare it with the machine's output. Raises Violation.

        Args:
            postponed: see `Deferral.postponed`.
        """
        self.index, self.model.deferral.postponed = index, postponed
        now_ms, commands = _decode(payload)
        ended: list[int] = []
        served = 0  # effects compared so far; the machine lists them in command order
        if len(commands) != len(applied.results):
            raise Violation("machine", f"{len(applied.results)} results for {len(commands)} commands")
        self.model.sent_to_read = {
            (completion.session, completion.sequence)
            for completion in applied.completed
            if completion.code == Code.READ_AGAIN
        }
        self.model.served = {
            (completion.session, completion.sequence): n for n, completion in enumerate(applied.completed)
        }
        self.model.advance(now_ms, applied)
        served = self._compare_effects(self.model.effects, applied.completed)
        for command, result in zip(commands, applied.results, strict=True):
            operation = unfenced(command.operation)
            write = operation.write if isinstance(operation, UseReserve) else operation
            self._floor = self.last_number if isinstance(write, Commit) else None
            self._apply_command(command, result, ended)
            served += self._compare_effects(self.model.effects, applied.completed[served:])
        self._floor = None
        if ended != applied.ended:
            raise Violation("machine", f"sessions {applied.ended} ended at index {index}, expected {ended}")
        if served < len(applied.completed):
            raise Violation(
                "machine", f"unexpected waiters served at index {index}: {applied.completed[served:]}"
            )
        if (bound := limits.exceeded_limit(self.model)) is not None:
            raise Violation("bounds", f"the store exceeds a limit at index {index}: {bound}")
        self._record_versions()
        if ended:
            self._holder_changes.append(f"sessions {ended} ended")
        if self._holder_changes:
            changes, self._holder_changes = "; ".join(self._holder_changes), []
            self._on_holders(self.model.fences(), f"at index {index} {changes}")

    def _apply_command(
        self, command: Command[Operation[Any]], result: tuple[int, Any], ended: list[int]
    ) -> None:
        session, sequence, operation = command.session, command.sequence, unfenced(command.operation)
        if result[0] == Code.WAITING:
            self.waited.add((session, sequence))
        if isinstance(operation, OpenSession | OpenTokenSession | OpenSessionMapped):
            self.model.effects = []
            self._open_session(operation, result)
            return
        if isinstance(operation, SetFullness):
            self.model.effects = []
            self.model.fullness = QuotaState(operation.fullness)
            return
        if isinstance(operation, SetPrefixQuota):
            self.model.effects = []
            existed = self.model.quotas.apply(operation)
            self._compare((Code.OK, existed), result, f"{operation} at index {self.index}")
            return
        if isinstance(operation, TakeTurns):
            self.model.effects = []
            answer = self.model.of(Schedules).take_turns(operation)
            self._compare(answer, result, f"{operation!r:.200} at index {self.index}")
            return
        if isinstance(operation, SetEpoch):
            self.model.effects = []
            self.model.of(Queues).set_epoch(operation)
            return
        if isinstance(operation, SetStoreLimit):  # only leaders act on it
            self.model.effects = []
            return
        if isinstance(operation, LeaderOperation) and type(operation) in ClusterModel.operations:
            self.model.effects = []
            self._compare(self.cluster.apply(operation), result, f"{operation} at index {self.index}")
            self.model.version = self.cluster.version
            return
        if isinstance(operation, LeaderOperation) and type(operation) in TokenModel.operations:
            self._compare(self.tokens.apply(operation), result, f"{operation!r:.200} at index {self.index}")
            ended += self._end_revoked_sessions()
            return
        if isinstance(operation, ExpireSessions):
            ended += self._expire_sessions(operation)
            return
        if isinstance(operation, CloseSession) and session in self.model.sessions:
            ended.append(session)
        if result[0] == Code.READ_AGAIN:
            self.model.sent_to_read.add((session, sequence))
        expected = self.model.apply(session, sequence, command.acked, command.operation, result)
        self._forget_nonces()
        self._compare(expected, result, f"{command!r:.200} at index {self.index}")
        if result[0] not in (Code.WAITING, Code.BUSY) and session:
            self._record_result((session, sequence), operation, result)
            # A large retry of the target gets this result without another entry (`server/api/retries.py`).
            if isinstance(operation, Cancel | Leave) and result[0] == Code.OK:
                self._record_result((session, operation.target), operation, result[1])

    def _end_revoked_sessions(self) -> list[int]:
        """End the sessions whose owners lost access in the last token operation, and return their ids."""
        lost = [
            session_id
            for session_id in self.model.sessions
            if self.tokens.owners[session_id] in self.tokens.lost
        ]
        # Revocation does not wait for clients to notice. Until they do, only fencing protects their grants.
        held = [hold for kind in self.model.kinds.values() for hold in kind.held()]
        self.model.voided_fences += [hold.fence for hold in held if hold.session in lost]
        self.model.end(lost)
        self._forget_nonces()
        return lost

    def _expire_sessions(self, operation: ExpireSessions) -> list[int]:
        """Expire the listed sessions that are still open, and return their ids."""
        # An earlier command of this entry may have closed a listed session, which then did not expire.
        expired = [
            session_id
            for session_id in dict.fromkeys(operation.sessions)
            if session_id in self.model.sessions
        ]
        self.model.expire(expired)
        for session_id in expired:
            self._on_expired(session_id)
        self._forget_nonces()
        return expired

    def _record_result(self, key: Key, operation: Operation[Any], result: tuple[int, Any]) -> None:
        assigned, self._assigned_number = self._assigned_number, None
        if key in self.final_results and self.final_results[key][:2] not in limits.NOT_STORED:
            return
        self.final_results[key] = (result[0], result[1], self.index)
        if tuple(result) in limits.NOT_STORED:
            self._refusals[key] = self.final_results[key]
        if assigned is not None and assigned in self.model.fences():
            what = name_of(type(operation))
            self._holder_changes.append(f"{what} of session {key[0]} was granted {result[1]!r:.80}")

    def _open_session(
        self, operation: OpenSession | OpenTokenSession | OpenSessionMapped, result: tuple[int, Any]
    ) -> None:
        (code, session), nonce = result, operation.nonce
        existing_session = self._nonces.get(nonce)
        owner = self.tokens.owner_of_new_session(operation, existing_session)
        if owner is None:
            self._compare(
                (Code.UNAUTHENTICATED, None), result, f"an unauthorized session at index {self.index}"
            )
            return
        is_full = self.model.counts()["sessions"] >= limits.SESSIONS_MAX or self.tokens.is_read_only(owner)
        if code == Code.LIMIT and existing_session is None and is_full:
            return
        if code != Code.OK or (existing_session is not None and existing_session != session):
            raise Violation("machine", f"session {existing_session} is opened again as {result}")
        if existing_session is None:
            if operation.ttl_ms not in self.ttls_ms:
                text = f"session {session} has a TTL of {operation.ttl_ms} ms, outside {self.ttls_ms}"
                raise Violation("no early session expiry", text)
            self._new_number(session, f"session {session}")
            self._nonces[nonce] = session
            origin = operation.options.origin if isinstance(operation, OpenSessionMapped) else None
            self.model.sessions[session] = Session(operation.client_name, asdict(origin) if origin else None)
            self.tokens.owners[session] = owner

    def _forget_nonces(self) -> None:
        if len(self._nonces) != len(self.model.sessions):
            self._nonces = {
                nonce: session for nonce, session in self._nonces.items() if session in self.model.sessions
            }

    def _compare_effects(
        self, effects: list[tuple[Wait, OperationResult]], completed: list[Completed]
    ) -> int:
        """Compare the model's `effects` with the start of `completed`, and return the number compared."""
        expected: dict[tuple[str, bytes], list[tuple[Wait, OperationResult]]] = {}
        waits: dict[Key, Wait] = {}
        for wait, result in effects:
            expected.setdefault(wait.object_key, []).append((wait, result))
            waits[wait.session, wait.sequence] = wait
        for session, sequence, code, payload in completed[: len(effects)]:
            where = f"session {session} sequence {sequence} at index {self.index}"
            served = waits.get((session, sequence))
            wait_queue = expected.get(served.object_key) if served is not None else None
            if served is None or not wait_queue:
                raise Violation("machine", f"{where} was served, but should still be waiting")
            position = 0
            if served.kind == "limit" and code == Code.OK:  # its refusals follow the permits of the same step
                position = next((n for n, (_, one) in enumerate(wait_queue) if one[0] != Code.FENCED), 0)
            wait, result = wait_queue.pop(position)
            if wait is not served:
                raise Violation("first in, first out", f"{where} was served before session {wait.session}")
            self._compare(result, (code, payload), where)
            self._record_result((session, sequence), wait.operation, (code, payload))
        unserved = [wait for wait_queue in expected.values() for wait, _ in wait_queue]
        if unserved:
            raise Violation("machine", f"waiters not served at index {self.index}: {unserved}")
        return len(effects)

    def _compare(self, expected: Any, actual: Any, where: str) -> None:
        if not compare(expected, actual, lambda number: self._new_number(number, where)):
            raise Violation("machine", f"{where}: got {actual!r:.200}, expected {expected!r:.200}")

    def _new_number(self, number: Any, where: str) -> None:
        before = self.last_number if self._floor is None else self._floor
        if type(number) is not int or number <= before:
            raise Violation("fences grow", f"{where}: {number} was issued after {before}")
        self.last_number, self._assigned_number = max(self.last_number, number), number

    def check_holds_nothing(self, session: int) -> None:
        """Check that the session of an idle client holds no lock and no loan."""
        held = self.model.held_by(session)
        if held:
            raise Violation("idle clients hold nothing", f"session {session} is idle but holds {held}")

    # State history, for checking reads.

    def _record_versions(self) -> None:
        versions, now = self._versions, {key: self.model.state(key) for key in self.model.object_keys()}
        now |= self.model.remains()
        for key in {**versions, **now}:
            state = now.get(key)
            history = versions.setdefault(key, [])
            if (history[-1][1] if history else None) != state:
                history.append((self.index, state))

    def final_reads(self) -> Iterator[Operation[Any]]:
        """Yield the reads that verify the final state of every object that ever existed."""
        for key in self._versions:
            yield from self.model.final_reads(key)

    def _seen_by_read(self, operation: Operation[Any], response: tuple[int, Any], oldest: int) -> int | None:
        """Return the first index of the state that a read observed.

        Only states that were current at index `oldest` or later count. Returns None if none matches.
        """
        history: list[tuple[int, Any]] = [(0, None), *self._versions.get(object_key_of(operation), [])]
        until = self.index
        position, matches = len(history) - 1, []
        while until >= oldest:
            since, state = history[position]
            expected = self.model.read_in(state, operation)
            if matches_read(expected, response, learns=False):
                matches.append((since, expected))
            until, position = since - 1, position - 1
        # A listing without values matches every state of a variable whose revision is still unknown.
        if len(matches) > 1 and any(has_unknown_numbers(expected) for _, expected in matches):
            return matches[-1][0]
        return next((since for since, expected in matches if matches_read(expected, response)), None)

    # Client responses.

    def check_response(
        self, key: Key, operation: Operation[Any], code: int, payload: Any, sent_index: int
    ) -> None:
        """Check a response that a client received against the log.

        Args:
            sent_index: the value of `acknowledged_index` when the request was first sent.

        Raises:
            Violation: the response contradicts the log.
        """
        # An operation that needs a newer cluster version is rejected before it reaches the log.
        is_too_new = code == Code.UPGRADE_NEEDED and operation.since > Operation.since
        if code in _NON_FINAL_CODES or is_too_new:
            return
        where = f"{name_of(type(operation))} session {key[0]} sequence {key[1]}"
        # A party that is cancelled right after its response has arrived may confirm it before it leaves.
        is_confirmed = isinstance(operation, Leave) and (key[0], operation.target) in self.final_results
        if code == Code.STALE and not is_confirmed:
            raise Violation("once", f"{where} is still awaited, but was rejected as a stale duplicate")
        response = (code, payload)
        final = self.final_results.get(key)
        if final is not None and final[0] == Code.CANCELLED and response in limits.NOT_STORED:
            final = self._refusals.get(key, final)  # a cancel crossed the refusal, and neither had an effect
        if final is not None and _deep_equal(final[:2], response):
            if final[2] <= sent_index:
                raise Violation(
                    "real time",
                    f"{where} took effect at index {final[2]} but was sent after index {sent_index}",
                )
            self.acknowledged_index = max(self.acknowledged_index, final[2])
        elif operation.is_read:
            since = self._seen_by_read(operation, (code, _as_list(payload)), sent_index)
            if since is None:
                raise Violation(
                    "linearizable reads",
                    f"{where} read {response!r:.200}, which matches no state since index {sent_index}",
                )
            self.acknowledged_index = max(self.acknowledged_index, since)
        elif final is None:
            raise Violation(
                "acknowledged, so committed", f"{where} got {response!r:.200}, but is not in the log"
            )
        else:
            raise Violation("once", f"{where} got {response!r:.200}, but the log has {final[:2]!r:.200}")


def _as_list(value: Any) -> Any:
    return list(value) if isinstance(value, tuple) else value


def _deep_equal(one: Any, other: Any) -> bool:
    if isinstance(one, list | tuple) and isinstance(other, list | tuple):
        return len(one) == len(other) and all(map(_deep_equal, one, other))
    if isinstance(one, dict) and isinstance(other, dict):
        return one.keys() == other.keys() and all(_deep_equal(one[key], other[key]) for key in one)
    return bool(one == other)
