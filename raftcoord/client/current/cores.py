"""Selects a client's core for the running process and event loop.

Invariants:
  1. A core serves only the process and the event loop that created it.
  2. A forked child, or a new loop after the old one was closed, starts without a core.
  3. A core that was inherited through a fork is never closed or freed; see `forking.py`.
"""

import asyncio
from collections.abc import Callable
from typing import Generic, Protocol, TypeVar

from raftcoord.client.process import forking
from raftcoord.client.session.interface import LoopCore


class _OwnCore(LoopCore, Protocol):
    async def close_from_other_loop(self) -> None: ...


_C = TypeVar("_C", bound=_OwnCore)  # `Core`, which is in a higher layer


class Cores(Generic[_C]):
    """The core of a client that serves one event loop at a time. `PooledCores` serves any number of loops.

    Attributes:
        own: the core that the client runs itself, or None before the first call.
    """

    def __init__(self) -> None:
        self.own: _C | None = None

    def current(self) -> LoopCore | None:
        """Return the caller's core, even an inherited one, or None if it has none yet."""
        return self.own

    def in_this_process(self) -> LoopCore | None:
        """Like `current`, but return None instead of an inherited core."""
        core = self.current()  # look it up once: its event loop may be ending on another thread
        return None if core is None or core.is_inherited else core

    @property
    def cluster_version(self) -> int | None:
        """The cluster version, or None until a replica has reported it."""
        core = self.own
        return None if core is None else core.cluster_version

    def for_running_loop(self, notify: Callable[..., None]) -> Callable[..., None]:
        """Restrict a listener to the running loop's session."""
        return notify

    def check_loop(self) -> bool:
        """Return False if the core's event loop is closed. Raise RuntimeError if it is another open loop."""
        core = self.current()
        if core is None or core.loop is asyncio.get_running_loop() or core.is_inherited:
            return True
        if not core.loop.is_closed():
            raise RuntimeError(
                "this client belongs to another event loop: create one client per loop, or create none and "
                "set RAFTCOORD_ADDRESS, which serves any number of loops"
            )
        return False

    async def prepare(self) -> None:
        """Make `current` return a core that the running loop can use, or None if it should create `own`."""
        if self.own is not None and self.own.is_inherited:
            forking.leak(self.own)
            self.own = None
        await self._borrow_if_needed()
        if not self.check_loop():
            self.own = None

    async def close(self) -> None:
        """End all sessions of this process, from any event loop."""
        own = self.own
        try:
            if own is not None and own.is_inherited:
                forking.leak(own)
            elif own is not None and own.loop is asyncio.get_running_loop():
                await own.close()
        finally:
            await self._close_borrowed()
        if own is not None and not own.is_inherited and own.loop is not asyncio.get_running_loop():
            await own.close_from_other_loop()

    async def _borrow_if_needed(self) -> None:
        """Give the running loop a borrowed core, unless it has a core or should get the client's own."""

    async def _close_borrowed(self) -> None:
        """End all sessions other than the session of `own`."""
