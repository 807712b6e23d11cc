"""Notices that the claim of `raftcoord queue claim` timed out or was taken back.

The cluster does not notify a claim's holder, so the watch polls. Its reads add nothing to the log.

Invariants:
  1. `on_revoked` is called only if the cluster confirms the revocation, and never after `stop`.
"""

from __future__ import annotations

import asyncio
import contextlib
from collections.abc import Callable
from typing import Any, Final

from raftcoord import Claim, RaftcoordError
from raftcoord.objects.queue.operations import REVOKED, Claims, ListedClaim

_FIRST_POLL_S: Final = 0.2  # learns the time limit; a short command needs no poll
_POLL_S: Final = 1.0
_POLL_S_MIN: Final = 0.05
_POLL_BYTES_PER_S: Final = 200_000  # each response contains the item, so a large item is polled less often
_TIMEOUT_S: Final = 2.0


class ClaimWatch:
    """Watches one claim on its client's event loop, from construction until `stop`."""

    def __init__(self, claim: Claim[Any], on_revoked: Callable[[], object]) -> None:
        self._claim, self._fence, self._on_revoked = claim, claim.fence, on_revoked
        self._task = claim.client.run(self._start())

    def stop(self) -> None:
        """Stop watching. This takes effect before any later call of the client."""
        self._task.get_loop().call_soon_threadsafe(self._task.cancel)

    def was_revoked(self) -> bool:
        """Ask the cluster whether a claim that is no longer held timed out or was taken back."""
        return bool(self._claim.client.run(self._claim._aio._why_not_held(_TIMEOUT_S)) == REVOKED)

    async def _start(self) -> asyncio.Task[None]:
        task: asyncio.Task[None] = self._claim._aio.client.core.background.start(self._watch())
        return task

    async def _watch(self) -> None:
        handle, pause_s = self._claim._aio, _FIRST_POLL_S
        while True:
            await asyncio.sleep(pause_s)
            pause_s = _POLL_S
            # During an outage, the claim ends only with its session, which the client reports itself.
            # A cluster whose version is too old for this read revokes nothing.
            with contextlib.suppress(RaftcoordError):
                _, listed = await handle._call(Claims(handle._key, 1, self._fence - 1), _TIMEOUT_S)
                if listed and (claim := ListedClaim._make(listed[0])).fence == self._fence:
                    pause_s = max(_POLL_S, len(claim.item[0]) / _POLL_BYTES_PER_S)
                    if claim.left_ms is not None:
                        pause_s = min(pause_s, claim.left_ms / 1000 + _POLL_S_MIN)
                elif await handle._why_not_held(_TIMEOUT_S) == REVOKED:
                    self._on_revoked()
                    return
