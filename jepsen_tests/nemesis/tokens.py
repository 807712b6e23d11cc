"""Tokens that are changed and taken away while their programs work, over TLS.

Whoever loses a token, or what it permits, has lost all sessions and locks at that point of the log. So the
very next call of somebody else must find the lock free.
"""

from __future__ import annotations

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

_TTL_S: Final = 600  # no session of these ends by itself
_CALL_S: Final = 2.0
_EVERYTHING: Final = ("*",)

_T = TypeVar("_T")


async def _retry_admin_call(cluster: Cluster, make: Callable[[Admin], _T]) -> _T:
    """Give an order until it is carried out. Each of them may be repeated."""
    deadline = time.monotonic() + TIMEOUT_S
    while True:
        try:
            return await asyncio.to_thread(make, Admin(cluster.address))
        except RequestImpossible:
            raise
        except RaftcoordError as error:
            if time.monotonic() > deadline:
                raise InvariantViolated(f"tokens cannot be changed: {error}") from None
            await asyncio.sleep(POLL_INTERVAL_S)


async def _issue_token(cluster: Cluster, name: str) -> str:
    """Return a new token for everything. An earlier order may have made one that nobody was told."""
    try:
        return await _retry_admin_call(cluster, lambda admin: admin.add_token(name, write=_EVERYTHING))
    except RequestImpossible:
        return await _retry_admin_call(cluster, lambda admin: admin.rotate_token(name))


async def _rotated(context: FaultContext) -> str:
    """A client gets another token. The old one counts until it has found that."""
    name = context.rng.choice(context.client_pool.slots)
    keep_s = context.duration_s + _CALL_S
    token = await _retry_admin_call(context.cluster, lambda admin: admin.rotate_token(name, keep_old=keep_s))
    context.cluster.write_token_file(name, token)
    await asyncio.sleep(keep_s)
    return name


async def _removed(context: FaultContext) -> str:
    """A client is locked out for a while, in the middle of its work."""
    name = context.rng.choice(context.client_pool.slots)
    await _retry_admin_call(context.cluster, lambda admin: admin.remove_token(name))
    try:
        await asyncio.sleep(context.duration_s)
    finally:
        context.cluster.write_token_file(name, await _issue_token(context.cluster, name))
    return name


def _revoke_lock_holder(revoke: Callable[[Admin, str], Any], *, kills: bool = False) -> FaultAction:
    """Return a fault that takes the token of somebody who holds a lock, or what it permits.

    Args:
        kills: the leader is killed meanwhile.
    """

    async def inject(context: FaultContext) -> str:
        cluster, name = context.cluster, f"holder-{context.rng.getrandbits(32):x}"
        token = await _issue_token(cluster, name)
        holder, other = (
            aio.Client(cluster.address, token=one, session_ttl=_TTL_S, set_as_default=False)
            for one in (token, None)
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
                raise InvariantViolated(f"{name} has no token any more, and still holds its lock")
            await _require_refused(holder, name)
        finally:
            if leader is not None:
                leader.start()
            await _retry_admin_call(cluster, lambda admin: admin.remove_token(name))
            await asyncio.gather(holder.close(), other.close())
        return f"{name} lost its lock at once" + ", and the leader was killed" * kills

    return inject


async def _acquire(lock: aio.Lock) -> bool:
    """Acquire a lock if it is free; tell whether it was.

    If other faults leave a call without an answer, it may have acquired the lock, which the client then gives
    back. So only the first refusal counts at once.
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
                raise InvariantViolated(f"nobody answers: {error}") from None
        await asyncio.sleep(POLL_INTERVAL_S)


async def _require_refused(holder: aio.Client, name: str) -> None:
    try:
        await aio.Variable(name, client=holder).set(1, timeout=_CALL_S)
    except RaftcoordError:
        return
    raise InvariantViolated(f"{name} has no token any more, and its session is still served")


FAMILY: Final = FaultFamily(
    description="tokens are rotated, removed and given again; who loses one loses its sessions and locks at once",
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
