"""Planted bugs that notify clients too late, or only when they ask."""

from collections.abc import Iterator
from typing import Any

from msgspec.structs import astuple

from raftcoord.client.core import Core
from raftcoord.client.lease_handle import Guard
from raftcoord.client.session.state import SessionState
from raftcoord.peers import transport
from raftcoord.server.api.reads import Subscribers
from raftcoord.server.leader.object_expiry import ObjectExpirer
from tests.simulation.broken.registry import patched, variant

# In clients.


@variant
def no_client_session_timer() -> Iterator[None]:
    """The client has no session timer, and learns of the session's end only from the replicas."""
    with patched(Core, _watch_session=lambda self: None):
        yield


@variant
def guarded_block_not_cancelled() -> Iterator[None]:
    """A guarded block runs to completion after its lock is lost."""
    with patched(Guard, _on_lost=lambda self: None):
        yield


@variant
def waits_not_resent_after_reconnect() -> Iterator[None]:
    """A registered wait is not resent after a reconnect, although its response may have been lost."""

    def broken(state: Any) -> Any:
        return [call for call in calls_to_resend(state) if call.sequence not in state.registered]

    calls_to_resend = SessionState.calls_to_resend
    with patched(SessionState, calls_to_resend=broken):
        yield


# In replicas.


@variant
def subscribers_not_woken() -> Iterator[None]:
    """A waiting subscriber sees new messages only when it asks again."""
    with patched(Subscribers, on_changed=lambda self, names: None):
        yield


@variant
def expired_with_next_command() -> Iterator[None]:
    """Nothing expires while no commands arrive."""
    with patched(ObjectExpirer, _on_timer=lambda self: self._arm_timer(1000)):
        yield


@variant
def responses_shared_between_topics() -> Iterator[None]:
    """Subscribers that wait at the same offset of different topics all get one topic's messages."""

    def broken(self: Any, operation: Any) -> Any:
        return self._results.setdefault(astuple(operation)[1:], self._machine.follower_query(operation))

    with patched(Subscribers, _shared_result=broken):
        yield


@variant
def silent_connections_kept() -> Iterator[None]:
    """A replica keeps a silent connection open."""
    with patched(transport, IDLE_TIMEOUT_S=1e6):
        yield


@variant
def losses_reported_twice() -> Iterator[None]:
    """When a session is lost, the client reports the losses of earlier sessions again."""
    end = Core._end_session

    def broken(self: Any, reason: str, error: Any) -> None:
        told = dict(self._on_lost)
        end(self, reason, error)
        self._on_lost = told | self._on_lost

    with patched(Core, _end_session=broken):
        yield


@variant
def idle_leader_logs_no_timestamps() -> Iterator[None]:
    """Cluster time is not written to the log while nothing expires."""
    with patched(
        ObjectExpirer, _remaining_ms=lambda expirer, deadline_ms: deadline_ms - expirer._batcher.now_ms()
    ):
        yield
