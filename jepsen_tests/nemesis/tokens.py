"""Rotates and revokes access tokens while clients use them over TLS.

Revoking a token or its permissions ends its sessions and releases their locks at that position in the log. So
the very next call from another client must find the lock free.
"""

import asyncio
import time
from collections.abc import Callable
from typing import Any, Final, TypeVar

from jepsen_tests.hosts.cluster import Cluster
from jepsen_tests.hosts.replica import POLL_INTERVAL_S
from jepsen_tests.nemesis.family import FaultAction, FaultContext, FaultFamily, InvariantViolated
from jepsen_tests.nemesis.operator import TIMEOUT_S
from raftcoord import Admin, aio
from raftcoord.protocol.errors import RaftcoordError, RequestImpossible

_HOLDER_TTL_S: Final = 600  # only the revocation can end this session
_OTHER_TTL_S: Final = 6  # `close` gives up during an outage, and the run waits for every session to end
_CALL_S: Final = 2.0
_EVERYTHING: Final = ("*",)

_T = TypeVar("_T")


async def _retry_admin_call(cluster: Cluster, make: Callable[[Admin], _T]) -> _T:
    """Retry an idempotent admin call until it succeeds, and return its result."""
    deadline = time.monotonic() + TIMEOUT_S
    while True:
        try:
            return await asyncio.to_thread(make, Admin(cluster.address))
        except RequestImpossible:
            raise
        except RaftcoordError as error:
            if time.monotonic() > deadline:
                raise InvariantViolated(f"cannot change tokens: {error}") from None
            await asyncio.sleep(POLL_INTERVAL_S)


async def _issue_token(cluster: Cluster, name: str) -> str:
    """Return a new token that may write everything. Rotates it if an unacknowledged attempt created it."""
    try:
        return await _retry_admin_call(cluster, lambda admin: admin.add_token(name, write=_EVERYTHING))
    except RequestImpossible:
        return await _retry_admin_call(cluster, lambda admin: admin.rotate_token(name))


async def _rotated(context: FaultContext) -> str:
    """Rotate a client's token, keeping the old token valid for a grace period."""
    name = context.rng.choice(context.client_pool.slots)
    keep_s = context.duration_s + _CALL_S
    token = await _retry_admin_call(context.cluster, lambda admin: admin.rotate_token(name, keep_old=keep_s))
    context.cluster.write_token_file(name, token)
    await asyncio.sleep(keep_s)
    return name


async def _removed(context: FaultContext) -> str:
    """Remove a working client's token, and reissue it after the fault's duration."""
    name = context.rng.choice(context.client_pool.slots)
    await _retry_admin_call(context.cluster, lambda admin: admin.remove_token(name))
    try:
        await asyncio.sleep(context.duration_s)
    finally:
        context.cluster.write_token_file(name, await _issue_token(context.cluster, name))
    return name


def _revoke_lock_holder(revoke: Callable[[Admin, str], Any], *, kills: bool = False) -> FaultAction:
    """Return a fault that calls `revoke` on a lock holder's token, and checks that the lock is released.

    Args:
        kills: kill the leader during the revocation.
    """

    async def inject(context: FaultContext) -> str:
        cluster, name = context.cluster, f"holder-{context.rng.getrandbits(32):x}"
        token = await _issue_token(cluster, name)
        holder, other = (
            aio.Client(cluster.address, token=one, session_ttl=ttl_s, set_as_default=False)
            for one, ttl_s in ((token, _HOLDER_TTL_S), (None, _OTHER_TTL_S))
        )
        leader = await cluster.leader() if kills else None
        try:
            await _acquire(aio.Lock(name, client=holder))
            revocation = asyncio.create_task(_retry_admin_call(cluster, lambda admin: revoke(admin, name)))
            if leader is not None:
                await asyncio.sleep(context.rng.uniform(0, 0.02))
                leader.kill()
            await revocation
            if not await _acquire(aio.Lock(name, client=other)):
                raise InvariantViolated(f"{name} still holds its lock after the revocation")
            await _require_refused(holder, name)
        finally:
            if leader is not None:
                leader.start()
            await _retry_admin_call(cluster, lambda admin: admin.remove_token(name))
            await asyncio.gather(holder.close(), other.close())
        return f"{name} lost its lock immediately" + ", and the leader was killed" * kills

    return inject


async def _acquire(lock: aio.Lock) -> bool:
    """Try to acquire a lock without blocking, and return whether it succeeded.

    A call that gets no response because of another fault may have acquired the lock, which the client then
    releases. So a refusal is final only if no earlier attempt failed.
    """
    deadline, is_certain = time.monotonic() + TIMEOUT_S, True
    while True:
        try:
            if await lock.acquire(blocking=False):
                return True
            if is_certain or time.monotonic() > deadline:
                return False
        except RaftcoordError as error:
            is_certain = False
            if time.monotonic() > deadline:
                raise InvariantViolated(f"the cluster is unavailable: {error}") from None
        await asyncio.sleep(POLL_INTERVAL_S)


async def _require_refused(holder: aio.Client, name: str) -> None:
    try:
        await aio.Variable(name, client=holder).set(1, timeout=_CALL_S)
    except RaftcoordError:
        return
    raise InvariantViolated(f"{name} can still write after the revocation")


FAMILY: Final = FaultFamily(
    description="tokens are rotated, revoked and reissued; revocation ends sessions and releases locks "
    "immediately",
    faults={
        "rotated": _rotated,
        "removed": _removed,
        "of a holder": _revoke_lock_holder(lambda admin, name: admin.remove_token(name)),
        "of a holder, leader killed": _revoke_lock_holder(
            lambda admin, name: admin.remove_token(name), kills=True
        ),
        "rights of a holder": _revoke_lock_holder(lambda admin, name: admin.revoke(name, write=_EVERYTHING)),
    },
    seconds=(0.5, 2.0),
    heals_within_s=1.0,
    needs_network=True,
)
