"""Routes that manage a caller's sessions, leases and waits."""

from typing import Annotated, Any, ClassVar, Final, Literal

from msgspec import UNSET, Meta, UnsetType

from raftcoord.http_api import responses
from raftcoord.http_api.routes.base import (
    Call,
    Holder,
    LeaseCall,
    Once,
)
from raftcoord.http_api.routes.locks import (
    LockAcquire,
    RateLimitAcquire,
    SemaphoreAcquire,
)
from raftcoord.http_api.routes.queues import (
    QueueClaim,
    QueuePut,
)
from raftcoord.http_api.routes.variables import (
    VariableSetEphemeral,
)


class SessionOpen(Call):
    """Open a session for numbered writes.

    Writes that carry it in `once` are safe to retry, at any rate. The session holds nothing and needs no
    renewal or cleanup.
    """

    path, returns = "session/open", responses.Session
    example: ClassVar = {"holder": "shop"}
    holder: Holder = "http"


class LeaseRenew(LeaseCall):
    """Extend a lease by its `ttl_ms`.

    Each renewal of a claim counts as one of the 100,000 transactions that a lease allows.
    """

    path, returns = "lease/renew", responses.Renewal


class LeaseRelease(LeaseCall):
    """Release a lock, semaphore lease or ephemeral variable.

    A retry after a successful release gets `lease_lost`. Either way, you no longer hold the lease.
    """

    path = "lease/release"


CANCELLABLE: Final[dict[str, type[Call]]] = {
    route.path: route
    for route in (LockAcquire, SemaphoreAcquire, QueueClaim, QueuePut, RateLimitAcquire, VariableSetEphemeral)
}


class WaitCancel(Call):
    """Cancel a call that has an idempotency key or a number.

    Send that call's `Idempotency-Key` and namespace. A grant that came first is not undone: the response has
    its `lease`. Retries are safe, and the cancellation also works if it overtakes the call. To cancel a
    numbered write, send no key, and put a new number of the write's session in `once`.
    """

    path, returns = "wait/cancel", responses.Cancellation
    example: ClassVar = {"route": "queue/claim", "request": {"name": "jobs", "wait_ms": 1000}}
    route: Annotated[
        Literal[
            "lock/acquire",
            "semaphore/acquire",
            "queue/claim",
            "queue/put",
            "rate-limit/acquire",
            "variable/set-ephemeral",
        ],
        Meta(description="The route of the call."),
    ]
    request: Annotated[dict[str, Any], Meta(description="The body of the call.")]
    once: Once | UnsetType = UNSET
