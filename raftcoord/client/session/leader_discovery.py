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
from raftcoord.client.net.backoff import ConnectTimeouts
from raftcoord.client.net.connection import ClientLink
from raftcoord.client.net.handshake import is_hello, permanent_rejection, try_handshake
from raftcoord.client.net.resolver import Endpoint, Resolver
from raftcoord.client.net.standby import StandbyConnections
from raftcoord.client.session.state import ClientSession
from raftcoord.client.token_source import TokenSource
from raftcoord.protocol.addresses import parse_address
from raftcoord.protocol.errors import STANDBY_CODES, Code, RaftcoordError, SessionLost, exception_for
from raftcoord.runtime import Runtime

SILENT_PAUSE_S: Final = 3.0  # between attempts at addresses that were silent, while others answer
_SELF_EXPLANATORY_CODES: Final = frozenset(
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


class _Rejection(msgspec.Struct, frozen=True):
    """Why the replica at an address refused the session. `code` is None if it gave no valid answer."""

    code: int | None
    payload: Any


class LeaderDiscovery:
    """What one client knows about the leader's address.

    Args:
        replicas: the known client addresses. Addresses that replicas report are added.
        token: finds what to prove to the replicas.
        client_name: free text that the replicas show.
    """

    def __init__(
        self,
        replicas: KnownReplicas,
        resolver: Resolver,
        token: TokenSource,
        client_name: str,
        runtime: Runtime,
        standby: StandbyConnections,
    ) -> None:
        self._replicas = replicas
        self._resolver = resolver
        self._token = token
        self._standby = standby
        self._client_name = client_name
        self._runtime = runtime
        self._hint: str | None = None
        self._timeouts = ConnectTimeouts()
        self._silent_due_at: float | None = None  # None if no search is under way
        self._rejections: dict[
            Endpoint, _Rejection
        ] = {}  # since a session was attached, the last one at the end
        self.last_problem = "no attempt was made yet"
        self.no_hello_in_flight = asyncio.Event()  # no replica may be about to open a session
        self.no_hello_in_flight.set()

    def __repr__(self) -> str:
        return f"<LeaderDiscovery {self._replicas!r} problem={self.last_problem!r}>"

    @property
    def advice(self) -> str:
        """What to do about the last problem."""
        silent = [str(endpoint) for endpoint, rejection in self._rejections.items() if rejection.code is None]
        if silent and len(silent) < len(self._rejections):
            return (
                "A program must reach the client port of every replica, because any of them may lead; "
                f"not reached: {', '.join(silent[:_LISTED_MAX])}"
            )
        return "Check the addresses, and whether the replicas run"

    def note_disconnect(self, address: str, reason: str, hint: Any) -> None:
        """The client has left a replica: begin the next search at `hint`, if that is an address."""
        self.last_problem = f"{address}: {reason}"
        valid = _valid_hint(hint)
        self._hint = valid if valid != address else None

    def note_lost(self, address: str) -> None:
        """A connection has ended: try the other addresses first in the next search."""
        self._timeouts.note_lost(address)

    async def find(self, session: ClientSession) -> Welcome | RaftcoordError | None:
        """Try every place once, and each one that a replica names as the leader's.

        Return None if no replica attached the session. Return an error if another attempt cannot succeed:
        `SessionLost` if the session has ended, else the reason for which every replica refuses the client.
        """
        if not self._replicas.is_confirmed and (problem := self._token.problem()):
            # Later, the file may be about to be written anew: then the next attempt reads it.
            self.last_problem = problem
            return exception_for(Code.UNAUTHENTICATED, problem)
        queue = deque(await self._ordered_endpoints())
        hints_left = len(queue) + 1  # two replicas may name each other
        hinted: list[Endpoint] = []
        rejections: dict[str, _Rejection] = {}  # by the name of the place, the last one at the end
        while queue:
            endpoint = queue.popleft()
            if endpoint not in hinted and self._should_skip(endpoint.name, rejections):
                continue
            response = await self._try_endpoint(endpoint, session)
            if isinstance(response, Welcome):
                self._silent_due_at = None
                self._rejections.clear()
                self._replicas.update_advertised(response.replicas)
                return response
            rejections.pop(endpoint.name, None)
            rejections[endpoint.name] = response
            self._note_rejection(endpoint, response)
            if response.code == Code.SESSION_LOST and session.id:
                self._hint = endpoint.name  # it leads: the next session is opened there
                return SessionLost("the replicas do not know the session any more")
            hinted = await self._hinted_endpoints(response, endpoint, rejections) if hints_left else []
            if hinted:
                hints_left -= 1
                queue = deque([*hinted, *(candidate for candidate in queue if candidate not in hinted)])
        return self._permanent_error(list(rejections.values()))

    def _note_rejection(self, endpoint: Endpoint, rejection: _Rejection) -> None:
        if len(self._rejections) >= ADDRESSES_MAX:  # hints may name any address
            self._rejections.clear()
        self._rejections.pop(endpoint, None)
        self._rejections[endpoint] = rejection
        self.last_problem = _summarize_rejections(self._rejections)

    async def _hinted_endpoints(
        self, response: _Rejection, endpoint: Endpoint, rejections: Mapping[str, _Rejection]
    ) -> list[Endpoint]:
        """Return where to try next, because the replica at a place named another one as the leader."""
        hint = _valid_hint(response.payload) if response.code == Code.NOT_LEADER else None
        if hint is None or hint in (endpoint.name, endpoint.address):
            return []
        # Those that were silent have crashed, and this replica has not noticed yet.
        return [
            candidate
            for candidate in self._sort_by_penalty(await self._resolver.resolve([hint]))
            if candidate.name not in rejections or not self._timeouts.is_silent(candidate.name)
        ]

    def _permanent_error(self, rejections: list[_Rejection]) -> RaftcoordError | None:
        """A round was without success: return an error if the next one must fail, too."""
        codes = [rejection.code for rejection in rejections]
        if set(codes) == {None}:
            self._replicas.rediscover()
        if set(codes) == {Code.OTHER_CLUSTER} and not self._replicas.is_confirmed:
            self._replicas.cluster = ""
            return None
        code = permanent_rejection(codes)
        return None if code is None else exception_for(code, self.last_problem)

    def _should_skip(self, address: str, rejections: Mapping[str, _Rejection]) -> bool:
        """Whether to leave out a place in this round (invariant 3)."""
        has_met_follower = any(rejection.code == Code.NOT_LEADER for rejection in rejections.values())
        if not (self._timeouts.is_silent(address) and has_met_follower):
            return False
        now = self._runtime.clock.now()
        if self._silent_due_at is None:
            self._silent_due_at = now + SILENT_PAUSE_S
        if now < self._silent_due_at:
            return True
        self._silent_due_at = now + self._timeouts.timeout_s(address) + SILENT_PAUSE_S
        return False

    async def _ordered_endpoints(self) -> list[Endpoint]:
        """Return the places in the order to try: the hint, then at random, the doubtful ones last."""
        rng, seeds, hint = self._runtime.rng, self._replicas.seeds, self._hint
        self._hint = None
        endpoints = await self._resolver.resolve(self._replicas.all)
        hinted = [endpoint for endpoint in endpoints if hint in (endpoint.name, endpoint.address)]
        if hint is not None and not hinted:
            hinted = await self._resolver.resolve([hint])
        others = [endpoint for endpoint in endpoints if endpoint not in hinted]
        # One where a connection stands by says at no cost who leads. An address that was not given may be one
        # that only the replicas can reach.
        others.sort(
            key=lambda endpoint: (
                endpoint.name not in self._standby,
                self._timeouts.penalty(endpoint.name),
                endpoint.address not in seeds,
                rng.random(),
            )
        )
        return self._sort_by_penalty(hinted) + others

    def _sort_by_penalty(self, endpoints: list[Endpoint]) -> list[Endpoint]:
        return sorted(endpoints, key=lambda endpoint: self._timeouts.penalty(endpoint.name))

    async def _try_endpoint(self, endpoint: Endpoint, session: ClientSession) -> Welcome | _Rejection:
        options = {
            "session": session.id,
            "nonce": session.nonce,
            "ttl_ms": round(session.ttl_s * 1000),
            "name": self._client_name,
            "cluster": self._replicas.cluster,
            "stays": True,
        }
        if self._replicas.is_foreign(endpoint.port):
            return _Rejection(None, FOREIGN)
        try:
            outcome = await try_handshake(
                self._timeouts,
                self._runtime,
                endpoint,
                "session",
                options,
                self._token,
                self.no_hello_in_flight.clear,
                self._standby.take(endpoint.name),
            )
        finally:
            self.no_hello_in_flight.set()
        if isinstance(outcome, str):
            return _Rejection(None, outcome)
        connection, message, sent_at = outcome
        response = _parse_hello_response(message, session, connection, sent_at)
        if isinstance(response, Welcome) and not self._replicas.confirm_cluster(
            response.cluster, response.session_id
        ):
            response = _Rejection(None, "is a replica of a cluster that was restored meanwhile; stop it")
        if isinstance(response, Welcome):
            return response
        if response.code in STANDBY_CODES and connection.proof is not None:
            self._standby.keep(endpoint.name, connection)  # another handshake would cost more than a place
        else:
            connection.close()
        return response


def _parse_hello_response(
    message: Any, session: ClientSession, connection: ClientLink, sent_at: float
) -> Welcome | _Rejection:
    if message is None:
        what = "closed the connection" if connection.problem is None else "sent what no replica sends"
        return _Rejection(None, f"{what} during the hello; is that the client port of a replica?")
    if not is_hello(message):
        return _Rejection(None, "gave an answer that is not a raftcoord hello")
    _, _, code, payload = message
    if code != Code.OK:
        return _Rejection(code if isinstance(code, int) else None, payload)
    if not connection.is_open:
        return _Rejection(None, "closed the connection after its hello")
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
        return _Rejection(None, "answered the hello with a malformed welcome")
    if session_id <= 0 or ttl_s <= 0 or session.id not in (0, session_id):
        return _Rejection(None, "answered the hello for another session")
    return welcome


def _summarize_rejections(rejections: Mapping[Endpoint, _Rejection]) -> str:
    """Return why no leader has attached the session.

    That is the refusal that counts for the whole cluster, if there is one. Else it is the answer of the
    leader itself, if a follower has named it, or that of the last follower. Others know nothing of it.
    """
    final = permanent_rejection([rejection.code for rejection in rejections.values()])
    for endpoint, rejection in reversed(list(rejections.items())):
        if final is not None and rejection.code == final:
            return f"{endpoint}: {_describe(rejection)}"
    followers = [
        (endpoint, rejection)
        for endpoint, rejection in rejections.items()
        if rejection.code == Code.NOT_LEADER
    ]
    for _, follower in reversed(followers):
        for endpoint, rejection in rejections.items():
            if follower.payload in (endpoint.name, endpoint.address) and rejection.code != Code.NOT_LEADER:
                return f"{endpoint} is the leader: {_describe(rejection)}"
    responded = [candidate for candidate in rejections.items() if candidate[1].code is not None]
    shown = (followers or responded)[-1:] or list(rejections.items())[-_LISTED_MAX:]
    return "; ".join(f"{endpoint}: {_describe(rejection)}" for endpoint, rejection in shown)


def _describe(rejection: _Rejection) -> str:
    if rejection.code is None or rejection.code in _SELF_EXPLANATORY_CODES:
        return str(rejection.payload)
    if rejection.code == Code.NOT_LEADER:
        leader = rejection.payload
        if leader:
            return f"the leader is {leader!r:.200}"
        return "it knows no leader; a majority must run, and at the first start all replicas"
    try:
        name = Code(rejection.code).name
    except ValueError:
        name = f"status {rejection.code}"
    return f"{name} {rejection.payload!r:.200}"


def _valid_hint(hint: Any) -> str | None:
    """Return the address that a replica named as the leader's, if it is valid."""
    if not isinstance(hint, str):
        return None
    try:
        parse_address(hint)
    except ValueError:
        return None
    return hint
