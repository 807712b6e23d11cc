"""Tracks the running beats of one app, so that a surviving beat can replace the entries of a stopped beat.

Each beat has an ephemeral variable `beats/APP/running/ID` with its rank, which is higher for a later start.
The variable `beats/APP/stored` has the digest of the entries that the cluster runs.

Invariants:
  1. Only the newest running beat takes over, and only if the stored digest differs from its own. Beats with
     equal entries therefore never overwrite the entries of a beat that is not on the roster.
  2. A beat keeps its rank when it loses its session, and a takeover waits for `TAKEOVER_TTLS` session TTLs.
     Neither an outage nor a quick restart of the newest beat undoes a deploy.
  3. A sync that was interrupted, or that overlapped another sync, leaves no valid digest, so it is repeated.
  4. If the cluster refuses the roster's variables, beat works without takeovers. A beat that lacks the
     permission to register does not retry, because each denial is audited and fires an alert.
"""

import contextlib
import uuid
from collections.abc import Iterator
from time import monotonic
from typing import Final

from celery.utils.log import get_logger

from raftcoord import AccessDenied, Client, RaftcoordError, Rejected, Variable
from raftcoord.brokers.quota import using_reserve

logger = get_logger(__name__)

TAKEOVER_TTLS: Final = 2
_LEAVE_TIMEOUT_S: Final = 1.0


class Roster:
    """One beat's view of the running beats.

    Attributes:
        check_interval_s: how often beat must call `should_take_over`.
    """

    def __init__(self, client: Client, prefix: str, session_ttl_s: float) -> None:
        self.check_interval_s = session_ttl_s / 2
        self._takeover_delay_s = TAKEOVER_TTLS * session_ttl_s
        self._client, self._id, self._running_prefix = client, uuid.uuid4().hex, f"{prefix}running/"
        self._registration = Variable[int](self._running_prefix + self._id, client=client)
        self._stored = Variable[str](f"{prefix}stored", client=client)
        self._rank: int | None = None
        self._digest: str | None = None  # of this beat's entries
        self._check_at_s = 0.0
        self._take_over_at_s: float | None = None
        self._has_warned = False
        self._is_denied = False

    def join(self) -> None:
        """Register as the newest beat."""
        self._rank, self._is_denied = None, False
        with self._unless_refused():
            self._register()

    def leave(self) -> None:
        """Unregister. In an outage, the end of the session does that instead."""
        with contextlib.suppress(RaftcoordError):
            self._registration.delete(_LEAVE_TIMEOUT_S)

    @contextlib.contextmanager
    def syncing(self, digest: str) -> Iterator[None]:
        """Record that the block stores the entries with this digest (invariant 3)."""
        self._digest = digest
        if self._rank is None:  # other beats would take this beat for stopped, and undo its sync
            yield
            return
        with self._unless_refused():
            self._stored.set(self._id)
        yield
        with self._unless_refused():
            if not self._stored.compare_and_set(self._id, digest):
                self._stored.delete()

    def should_take_over(self) -> bool:
        """Return whether this beat must store its entries again (invariants 1 and 2)."""
        now_s = monotonic()
        if self._is_denied or now_s < self._check_at_s:
            return False
        take_over_at_s, self._take_over_at_s = self._take_over_at_s, None  # an error restarts the delay
        is_successor = False
        with self._unless_refused():
            is_successor = self._is_successor()
        self._check_at_s = now_s + self.check_interval_s
        if not is_successor:
            return False
        if take_over_at_s is not None and now_s >= take_over_at_s:
            return True
        self._take_over_at_s = take_over_at_s or monotonic() + self._takeover_delay_s
        return False

    def _is_successor(self) -> bool:
        if self._rank is None or self._registration.get(default=None) != self._rank:
            self._register()
            return False
        if self._stored.get(default=None) == self._digest:
            return False
        running = self._client.names(self._running_prefix, kind="variable", values=True)
        return all(beat.value <= self._rank for beat in running)

    def _register(self) -> None:
        if self._rank is None:  # revisions grow even across a restore, and need no synchronized clocks
            self._registration.set(0, ephemeral=True)
            self._rank = self._registration.get_versioned(0).revision
        self._registration.set(self._rank, ephemeral=True)

    @contextlib.contextmanager
    def _unless_refused(self) -> Iterator[None]:
        """End the block at a refusal, and log the first one (invariant 4)."""
        try:
            with using_reserve():
                yield
        except Rejected as error:
            self._is_denied = self._rank is None and isinstance(error, AccessDenied)
            if not self._has_warned:
                logger.warning("beat: Cannot track the running beats, so takeovers may not work: %s", error)
            self._has_warned = True
