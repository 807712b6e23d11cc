"""Finds the leader and attaches the client's session there.

Invariants:
  1. Every step is bounded. Connecting and the hello share a limit, which grows while an address stays silent.
     So a paused replica is left soon, and a slow one is reached in the end.
  2. A connection is either returned or closed.
  3. While replicas answer, addresses that were silent cost no time, however many there are. One of them is
     tried now and then: the leader may be there again, and those that answer may not know it.
  4. The client never changes to another cluster that has an identity. A machine that has left the client's
     cluster may serve another one now, at the same address. A restored cluster has the identity that it had.
  5. From a cluster that was restored, the client never goes back to the one before, whose replicas may come
     back. The numbers of sessions tell: those of the restored one are above all that the other gives out.
"""

from __future__ import annotations

import asyncio
from collections import deque
from collections.abc import Mapping
from typing import Any, Final

import msgspec

from raftcoord.client.addresses import ADDRESSES_MAX, KnownReplicas
from raftcoord.client.net.backoff import TryLimits
from raftcoord.client.net.connection import ClientLink
from raftcoord.client.net.handshake import final_refusal, is_hello, try_hello
from raftcoord.client.net.resolver import HostNames, Place
from raftcoord.client.net.standby import StandbyConnections
from raftcoord.client.session.state import ClientSession
from raftcoord.client.token_source import TokenSource
from raftcoord.protocol.addresses import parse_address
from raftcoord.protocol.errors import STANDS_BY, Code, RaftcoordError, SessionLost, exception_for
from raftcoord.runtime import Runtime

SILENT_PAUSE_S: Final = 3.0  # between attempts at addresses that were silent, while others answer
_SAYS_IT_ALL: Final = frozenset(
    {Code.OTHER_CLUSTER, Code.UNAUTHENTICATED, Code.UNSUPPORTED_VERSION, Code.UPGRADE_NEEDED}
)
_LISTED_MAX: Final = 5  # addresses in one text
FOREIGN: Final = "another user of this machine listens there now: the cluster has ended"


class Welcome(msgspec.Struct, frozen=True):
    """A replica attached the session. `sent_at` is when the hello was sent, by the client's clock."""

    connection: ClientLink
    session_id: int
    ttl_s: float
    server: object  # the name of the replica
    sent_at: float
    replicas: Any = None  # the client addresses of all
    cluster: str = ""  # its identity
    version: int = 1  # of the cluster; the first release does not tell it


class _Refusal(msgspec.Struct, frozen=True):
    """Why the replica at an address refused the session. `code` is None if it gave no valid answer."""

    code: int | None
    payload: Any


class LeaderSearch:
    """What one client knows about the leader's address.

    Args:
        replicas: the known client addresses. Addresses that replicas report are added.
        token: finds what to prove to the replicas.
        client_name: free text that the replicas show.
    """

    def __init__(
        self,
        replicas: KnownReplicas,
        names: HostNames,
        token: TokenSource,
        client_name: str,
        runtime: Runtime,
        standby: StandbyConnections,
    ) -> None:
        self._replicas = replicas
        self._names = names
        self._token = token
        self._standby = standby
        self._client_name = client_name
        self._runtime = runtime
        self._hint: str | None = None
        self._limits = TryLimits()
        self._silent_due_at: float | None = None  # None if no search is under way
        self._refusals: dict[Place, _Refusal] = {}  # since a session was attached, the last one at the end
        self.last_problem = "no attempt was made yet"
        self.is_answered = asyncio.Event()  # no replica may be about to open a session
        self.is_answered.set()

    def __repr__(self) -> str:
        return f"<LeaderSearch {self._replicas!r} problem={self.last_problem!r}>"

    @property
    def advice(self) -> str:
        """What to do about the last problem."""
        silent = [str(place) for place, refusal in self._refusals.items() if refusal.code is None]
        if silent and len(silent) < len(self._refusals):
            return (
                "A program must reach the client port of every replica, because any of them may lead; "
                f"not reached: {', '.join(silent[:_LISTED_MAX])}"
            )
        return "Check the addresses, and whether the replicas run"

    def note_left(self, address: str, reason: str, hint: Any) -> None:
        """The client has left a replica: begin the next search at `hint`, if that is an address."""
        self.last_problem = f"{address}: {reason}"
        valid = _valid_hint(hint)
        self._hint = valid if valid != address else None

    def note_lost(self, address: str) -> None:
        """A connection has ended: try the other addresses first in the next search."""
        self._limits.note_lost(address)

    async def find(self, session: ClientSession) -> Welcome | RaftcoordError | None:
        """Try every place once, and each one that a replica names as the leader's.

        Return None if no replica attached the session. Return an error if another attempt cannot succeed:
        `SessionLost` if the session has ended, else the reason for which every replica refuses the client.
        """
        if not self._replicas.is_met and (problem := self._token.problem()):
            # Later, the file may be about to be written anew: then the next attempt reads it.
            self.last_problem = problem
            return exception_for(Code.UNAUTHENTICATED, problem)
        queue = deque(await self._order())
        hints_left = len(queue) + 1  # two replicas may name each other
        hinted: list[Place] = []
        refusals: dict[str, _Refusal] = {}  # by the name of the place, the last one at the end
        while queue:
            place = queue.popleft()
            if place not in hinted and self._is_left_out(place.name, refusals):
                continue
            answer = await self._try(place, session)
            if isinstance(answer, Welcome):
                self._silent_due_at = None
                self._refusals.clear()
                self._replicas.learn(answer.replicas)
                return answer
            refusals.pop(place.name, None)
            refusals[place.name] = answer
            self._note_refusal(place, answer)
            if answer.code == Code.SESSION_LOST and session.id:
                self._hint = place.name  # it leads: the next session is opened there
                return SessionLost("the replicas do not know the session any more")
            hinted = await self._hinted(answer, place, refusals) if hints_left else []
            if hinted:
                hints_left -= 1
                queue = deque([*hinted, *(each for each in queue if each not in hinted)])
        return self._failed(list(refusals.values()))

    def _note_refusal(self, place: Place, refusal: _Refusal) -> None:
        if len(self._refusals) >= ADDRESSES_MAX:  # hints may name any address
            self._refusals.clear()
        self._refusals.pop(place, None)
        self._refusals[place] = refusal
        self.last_problem = _problem(self._refusals)

    async def _hinted(self, answer: _Refusal, place: Place, refusals: Mapping[str, _Refusal]) -> list[Place]:
        """Return where to try next, because the replica at a place named another one as the leader."""
        hint = _valid_hint(answer.payload) if answer.code == Code.NOT_LEADER else None
        if hint is None or hint in (place.name, place.address):
            return []
        # Those that were silent have crashed, and this replica has not noticed yet.
        return [
            each
            for each in self._by_doubt(await self._names.places([hint]))
            if each.name not in refusals or not self._limits.is_silent(each.name)
        ]

    def _failed(self, refusals: list[_Refusal]) -> RaftcoordError | None:
        """A round was without success: return an error if the next one must fail, too."""
        codes = [refusal.code for refusal in refusals]
        if set(codes) == {None}:
            self._replicas.look_again()
        if set(codes) == {Code.OTHER_CLUSTER} and not self._replicas.is_met:
            self._replicas.cluster = ""
            return None
        code = final_refusal(codes)
        return None if code is None else exception_for(code, self.last_problem)

    def _is_left_out(self, address: str, refusals: Mapping[str, _Refusal]) -> bool:
        """Whether to leave out a place in this round (invariant 3)."""
        has_met_follower = any(refusal.code == Code.NOT_LEADER for refusal in refusals.values())
        if not (self._limits.is_silent(address) and has_met_follower):
            return False
        now = self._runtime.clock.now()
        if self._silent_due_at is None:
            self._silent_due_at = now + SILENT_PAUSE_S
        if now < self._silent_due_at:
            return True
        self._silent_due_at = now + self._limits.limit_s(address) + SILENT_PAUSE_S
        return False

    async def _order(self) -> list[Place]:
        """Return the places in the order to try: the hint, then at random, the doubtful ones last."""
        rng, given, hint = self._runtime.rng, self._replicas.given, self._hint
        self._hint = None
        places = await self._names.places(self._replicas.all)
        hinted = [place for place in places if hint in (place.name, place.address)]
        if hint is not None and not hinted:
            hinted = await self._names.places([hint])
        others = [place for place in places if place not in hinted]
        # One where a connection stands by says at no cost who leads. An address that was not given may be one
        # that only the replicas can reach.
        others.sort(
            key=lambda place: (
                place.name not in self._standby,
                self._limits.doubt(place.name),
                place.address not in given,
                rng.random(),
            )
        )
        return self._by_doubt(hinted) + others

    def _by_doubt(self, places: list[Place]) -> list[Place]:
        return sorted(places, key=lambda place: self._limits.doubt(place.name))

    async def _try(self, place: Place, session: ClientSession) -> Welcome | _Refusal:
        options = {
            "session": session.id,
            "nonce": session.nonce,
            "ttl_ms": round(session.ttl_s * 1000),
            "name": self._client_name,
            "cluster": self._replicas.cluster,
            "stays": True,
        }
        if self._replicas.is_foreign(place.port):
            return _Refusal(None, FOREIGN)
        try:
            found = await try_hello(
                self._limits,
                self._runtime,
                place,
                "session",
                options,
                self._token,
                self.is_answered.clear,
                self._standby.take(place.name),
            )
        finally:
            self.is_answered.set()
        if isinstance(found, str):
            return _Refusal(None, found)
        connection, message, sent_at = found
        answer = _read_answer(message, session, connection, sent_at)
        if isinstance(answer, Welcome) and not self._replicas.meet(answer.cluster, answer.session_id):
            answer = _Refusal(None, "is a replica of a cluster that was restored meanwhile; stop it")
        if isinstance(answer, Welcome):
            return answer
        if answer.code in STANDS_BY and connection.proof is not None:
            self._standby.keep(place.name, connection)  # another handshake would cost more than a place
        else:
            connection.close()
        return answer


def _read_answer(
    message: Any, session: ClientSession, connection: ClientLink, sent_at: float
) -> Welcome | _Refusal:
    if message is None:
        what = "closed the connection" if connection.problem is None else "sent what no replica sends"
        return _Refusal(None, f"{what} during the hello; is that the client port of a replica?")
    if not is_hello(message):
        return _Refusal(None, "gave an answer that is not a raftcoord hello")
    _, _, code, payload = message
    if code != Code.OK:
        return _Refusal(code if isinstance(code, int) else None, payload)
    if not connection.is_open:
        return _Refusal(None, "closed the connection after its hello")
    try:
        session_id, ttl_s = int(payload["session"]), int(payload["ttl_ms"]) / 1000
        connection.frame_bytes_max = int(payload["frame_bytes_max"])
        replicas = payload.get("replicas")
        cluster = str(payload.get("cluster", ""))
        version = int(payload.get("version", 1))
        welcome = Welcome(
            connection, session_id, ttl_s, payload["server"], sent_at, replicas, cluster, version
        )
    except (AttributeError, TypeError, KeyError, ValueError, OverflowError):
        return _Refusal(None, "answered the hello with a malformed welcome")
    if session_id <= 0 or ttl_s <= 0 or session.id not in (0, session_id):
        return _Refusal(None, "answered the hello for another session")
    return welcome


def _problem(refusals: Mapping[Place, _Refusal]) -> str:
    """Return why no leader has attached the session.

    That is the refusal that counts for the whole cluster, if there is one. Else it is the answer of the
    leader itself, if a follower has named it, or that of the last follower. Others know nothing of it.
    """
    final = final_refusal([refusal.code for refusal in refusals.values()])
    for place, refusal in reversed(list(refusals.items())):
        if final is not None and refusal.code == final:
            return f"{place}: {_describe(refusal)}"
    followers = [(place, refusal) for place, refusal in refusals.items() if refusal.code == Code.NOT_LEADER]
    for _, follower in reversed(followers):
        for place, refusal in refusals.items():
            if follower.payload in (place.name, place.address) and refusal.code != Code.NOT_LEADER:
                return f"{place} is the leader: {_describe(refusal)}"
    answered = [each for each in refusals.items() if each[1].code is not None]
    shown = (followers or answered)[-1:] or list(refusals.items())[-_LISTED_MAX:]
    return "; ".join(f"{place}: {_describe(refusal)}" for place, refusal in shown)


def _describe(refusal: _Refusal) -> str:
    if refusal.code is None or refusal.code in _SAYS_IT_ALL:
        return str(refusal.payload)
    if refusal.code == Code.NOT_LEADER:
        leader = refusal.payload
        if leader:
            return f"the leader is {leader!r:.200}"
        return "it knows no leader; a majority must run, and at the first start all replicas"
    try:
        name = Code(refusal.code).name
    except ValueError:
        name = f"status {refusal.code}"
    return f"{name} {refusal.payload!r:.200}"


def _valid_hint(hint: Any) -> str | None:
    """Return the address that a replica named as the leader's, if it is valid."""
    if not isinstance(hint, str):
        return None
    try:
        parse_address(hint)
    except ValueError:
        return None
    return hint
