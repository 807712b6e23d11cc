"""Admin requests behind `raftcoord init`, which replicas serve before they have a cluster. See `dispatch.py`.

`admin/initialize.py` describes the protocol.
"""

import asyncio
import os
from collections.abc import Callable, Coroutine, Mapping
from concurrent.futures import Future
from typing import Any, Final

from raftcoord.raft.interface import Engine
from raftcoord.runtime.threads import start_thread
from raftcoord.storage.errors import os_error_text

LISTING_TIMEOUT_S: Final = 5.0


class InitRequests:
    """The bootstrap requests by wire name."""

    def __init__(self, engine: Engine, backup_dir: str) -> None:
        self._engine, self._backup_dir = engine, backup_dir
        self._listing: Future[str] | None = None
        self.requests: Mapping[str, Callable[..., Coroutine[Any, Any, Any]]] = {
            "init_check": self._check,
            "init": self._init,
        }

    def __repr__(self) -> str:
        return f"<InitRequests backup_dir={self._backup_dir!r}>"

    async def _check(self, ignore_backups: bool) -> dict[str, Any]:
        """Report the initial members that this replica would store, and its reasons not to."""
        backups = "" if ignore_backups or not self._backup_dir else await self._check_backups()
        members, obstacle = self._engine.check_bootstrap()
        return {"members": members, "obstacle": obstacle, "backups": backups}

    async def _init(self, members: dict[str, str]) -> None:
        """Create the cluster, if `members` are still the identities of all peers."""
        self._engine.bootstrap(members)

    async def _check_backups(self) -> str:
        # A hung network mount blocks a single daemon thread, and so neither the replica nor its shutdown.
        if self._listing is None or self._listing.done():
            self._listing = start_thread(lambda: _describe_backups(self._backup_dir))
        try:
            return await asyncio.wait_for(asyncio.wrap_future(self._listing), LISTING_TIMEOUT_S)
        except TimeoutError:
            return f"cannot look for backups in {self._backup_dir}: no response in {LISTING_TIMEOUT_S:g} s"


def _describe_backups(directory: str) -> str:
    """Say why an earlier cluster may have used this backup directory; "" if it has no backups."""
    try:
        backups = [name for name in os.listdir(directory) if name.endswith(".backup")]
    except FileNotFoundError:  # the backups may be unmounted, like the data directories
        return f"cannot look for backups in {directory}, which does not exist: create or mount it"
    except OSError as error:
        return f"cannot look for backups in {directory}: {os_error_text(error)}"
    return f"has the backup {os.path.join(directory, max(backups))!r}" if backups else ""
