"""The hand-written parts of the synchronous `Sub`. `sync.py` has the public signatures."""

from __future__ import annotations

from typing import Any, TypeVar

from raftcoord.client.deadline import Deadline
from raftcoord.client.timeouts import Timeout
from raftcoord.client.typed_values import Stored
from raftcoord.objects.topic.handle import SKIPPED, Sub
from raftcoord.sync.handle import SyncTypedHandle

_V = TypeVar("_V")


class SyncSub(SyncTypedHandle):
    """Converts typed messages in the calling thread, which therefore also skips the invalid ones."""

    _aio: Sub

    # typed by `Sub`
    def _get(self, timeout: Timeout) -> _V:  # type: ignore[type-var]
        message: _V
        if self._converters is None:
            message = self._client.run(self._aio.get(timeout))
            return message
        deadline = Deadline(timeout, self._client.aio.clock.now, self._aio._what)
        while (message := self._client.run(self._get_with_offset(timeout), self._decode)) is SKIPPED:
            timeout = deadline.left_s()
        return message

    def _anext(self) -> _V:  # type: ignore[type-var]
        return self._get(None)

    async def _get_with_offset(self, timeout: Timeout) -> tuple[Stored, int]:
        return await self._aio.get(timeout), self._aio.offset - 1

    def _decode(self, received: tuple[Stored, int]) -> Any:
        stored, offset = received
        return self._aio._decode(self._read, stored.blob, offset)
