"""Frees what it can of a session that must outlive its process, because a daemon thread holds a lock.

Invariants:
  1. The holds of running owners stay, together with the values of their elections.
  2. Every other hold counts as lost before its release is sent, as if the client had closed. A later exit
     handler therefore makes no fenced write under it.
  3. This takes no longer than closing a client. Anything that is left expires with the session.
"""

import asyncio
import contextlib
from collections.abc import Callable, Container, Coroutine
from typing import Any, Final

from msgspec.structs import force_setattr, replace

from raftcoord.client.background import start_background
from raftcoord.client.client import AsyncClientBase
from raftcoord.client.core import CLOSE_TIMEOUT_S, Core, log_unconfirmed
from raftcoord.client.fencing.locks import regroup
from raftcoord.client.grants.hold import Hold
from raftcoord.client.process.call_owner import Owner
from raftcoord.client.session.state import ClientSession
from raftcoord.objects.lock import operations as lock
from raftcoord.objects.queue.handles.last_failure import interruption_reason, nack_operation
from raftcoord.objects.semaphore import operations as semaphore
from raftcoord.objects.store.operations import PAGE_NAMES_MAX, Entry, Find, List
from raftcoord.objects.variable.operations import Delete
from raftcoord.objects.variable.service_handle import registrations
from raftcoord.protocol.errors import ClientClosed, RaftcoordError
from raftcoord.protocol.operation import Operation
from raftcoord.protocol.values import pack_name

_REASON: Final = "the process is exiting"


async def release_all_except(client: AsyncClientBase, is_running: Callable[[Owner], bool]) -> None:
    """Release the client's ephemeral variables, and the holds of the owners that are not running."""
    core = client._cores.own
    assert core is not None
    holds: list[Hold] = core.holds()
    running = set(filter(is_running, {hold.owner for hold in holds}))
    elections = [hold for hold in holds if hold.kind == "election"]
    variables = _EphemeralVariables(core, kept={hold.key for hold in elections if hold.owner in running})
    # These need no listing, which a token may not permit, and which takes too long in a large store.
    known = [hold.key for hold in elections]
    known += [variable._key for reference in registrations.copy() if (variable := reference()) is not None]

    core.dispatcher.fail_waits(ClientClosed(_REASON))  # they could be granted what is released
    ended = [hold for hold in holds if hold.owner not in running]
    session, arranged = core.session, core.final_releases()
    unconfirmed = {hold: arranged.get(hold) for hold in ended}
    releases = [arranged.get(hold) or _release_of(client, hold) for hold in ended]
    _give_up(core, ended, running)

    async def release(hold: Hold, operation: Operation[Any]) -> None:
        await core.request(operation, None, session)
        del unconfirmed[hold]

    with contextlib.suppress(TimeoutError):
        async with asyncio.timeout(CLOSE_TIMEOUT_S):
            await _try_all(
                *map(release, ended, releases),
                *map(variables.delete, known),
                variables.delete_all(client.namespace),
            )
    log_unconfirmed(unconfirmed.values())


def _give_up(core: Core, holds: list[Hold], running: Container[Owner]) -> None:
    """Mark the holds as lost (invariant 2), and drop the core's records of them."""
    ended = ClientSession(b"", 0)
    ended.lost, ended.loss_reason = True, _REASON
    for hold in holds:
        force_setattr(hold, "session", ended)
    for grant in core.grants():
        if grant.owner not in running:
            core.forget(grant)
    regroup(core)


def _release_of(client: AsyncClientBase, hold: Hold) -> Operation[None]:
    if hold.kind == "queue":
        return nack_operation(client, hold.key, hold.fence, 0, interruption_reason(_REASON))
    if hold.kind == "semaphore":
        return semaphore.Release(hold.key, hold.fence)
    return lock.Release(hold.fence)


class _EphemeralVariables:
    """Deletes the variables that belong to the current session, except for the keys in `kept`."""

    def __init__(self, core: Core, kept: Container[bytes]) -> None:
        self._core, self._session, self._kept = core, core.session, kept

    async def delete(self, key: bytes) -> None:
        await self._delete_own(await self._send(Find([key])))

    async def delete_all(self, namespace: str | None) -> None:
        scope = None if namespace is None else pack_name(namespace)
        listing = List(scope, "", None, "variables", PAGE_NAMES_MAX, held=True)
        while (page := await self._send(listing)) is not None:
            _, last, entries = page
            if entries is not None:  # otherwise the replica is still building its name index
                await self._delete_own(entries)
                if last is None:
                    return
                listing = replace(listing, after=last)

    async def _delete_own(self, entries: list[Any] | None) -> None:
        # An owner belongs to a revision, so this spares a value that another client has set since.
        deletions = [
            Delete(entry.name, entry.revision)
            for entry in map(Entry._make, entries or ())
            if entry.kind == "variables"
            and entry.name not in self._kept
            and self._session.id in dict(entry.holders)
        ]
        await _try_all(*map(self._send, deletions))

    async def _send(self, operation: Operation[Any]) -> Any:
        code, payload = await self._core.request(operation, None, self._session)
        return None if code else payload


async def _try_all(*calls: Coroutine[Any, Any, Any]) -> None:
    """Run the calls concurrently. What the cluster rejects is left to the end of the session."""
    tasks = [start_background(call, expected=RaftcoordError) for call in calls]
    await asyncio.gather(*tasks, return_exceptions=True)
