"""The supervisor's requests about the sessions of a worker process that is silent or dead."""

import asyncio
import itertools
from collections.abc import Coroutine
from typing import Any, Final

import msgspec

from raftcoord import Client
from raftcoord.cli.worker.messages import Session
from raftcoord.client.token_source import TokenSource
from raftcoord.objects.queue.operations import PAGE_ITEMS_MAX, Claims, HeldClaims, ListedClaim, Unclaim
from raftcoord.protocol.errors import RaftcoordError, exception_for
from raftcoord.protocol.operation import SEQUENCE_MAX, Operation
from raftcoord.protocol.sessions import CloseSession, InSession

type Fences = dict[bytes, list[int]]  # of a session's claims, by queue

_TIMEOUT_S: Final = 3.0  # for each public method


class RemoteSession:
    """A session of another process. Each method returns None if the cluster does not respond, or refuses."""

    def __init__(self, session: Session) -> None:
        self.session = session
        self.claims: Fences | None = None
        self._client = Client(session.address, namespace=False, pause_max=0, set_as_default=False)
        self._client.aio.set_token_source(TokenSource.from_description(session.token))
        self._sequences = itertools.count(SEQUENCE_MAX // 2)  # far beyond the session's own

    def close(self) -> None:
        """Disconnect, without affecting the session."""
        self._client.close()

    def has_lost_claim(self) -> bool | None:
        """Return whether a claim has ended since the first call, which fills in `claims`."""
        return self._run(self._has_lost_claim())

    def end(self) -> int | None:
        """Requeue the items uncounted, and end the session, which frees its locks. Return the item count."""
        return self._run(self._end())

    def _run[T](self, call: Coroutine[Any, Any, T]) -> T | None:
        try:
            return self._client.run(asyncio.wait_for(call, _TIMEOUT_S))
        except RaftcoordError, TimeoutError:
            return None

    async def _request(self, operation: Operation[Any]) -> Any:
        code, payload = await self._client.aio.request(operation, None)
        if code:
            raise exception_for(code, str(payload))
        return payload

    async def _list_claims(self) -> Fences:
        found: Fences = {}
        for key in self.session.queues:
            after: int | None = 0
            while after is not None:
                after, listed = await self._request(Claims(key, PAGE_ITEMS_MAX, after))
                for claim in map(ListedClaim._make, listed):
                    if claim.session == self.session.id:
                        found.setdefault(key, []).append(claim.fence)
        return found

    async def _has_lost_claim(self) -> bool:
        if self.claims is None:
            self.claims = await self._list_claims()
        for key, fences in self.claims.items():
            for page in itertools.batched(fences, PAGE_ITEMS_MAX, strict=False):
                if len(await self._request(HeldClaims(key, list(page)))) < len(page):
                    return True
        return False

    async def _end(self) -> int:
        counts = [0]
        while claims := await self._list_claims():  # the session may still wait, and get a requeued item
            requeues = [Unclaim(key, fence) for key, fences in claims.items() for fence in fences]
            await asyncio.gather(*map(self._write, requeues))
            counts.append(len(requeues))
        await self._write(CloseSession())
        return max(counts)

    async def _write(self, operation: Operation[Any]) -> None:
        request = msgspec.msgpack.encode([next(self._sequences), 0, operation])
        await self._request(InSession(self.session.id, self.session.nonce, request))
