"""Follows the address file. A stalled read (`file_reader.py`) never holds up the search for a leader."""

import asyncio
from typing import Final

from raftcoord.client.addresses import Addresses, KnownReplicas
from raftcoord.client.net.file_reader import start_thread
from raftcoord.client.process.logs import get_logger

READ_WAIT_S: Final = 1.0  # a slower read goes on, and the next call gets its result

logger = get_logger(__name__)


class AddressFileReader:
    """Rereads the address file of `replicas`, with at most one read in progress."""

    def __init__(self, replicas: KnownReplicas) -> None:
        self._replicas = replicas
        self._read: asyncio.Future[Addresses] | None = None

    async def refresh(self) -> bool:
        """Return whether the replicas have a file, and it lists other addresses now."""
        if (file := self._replicas.file) is None:
            return False
        self._read = read = self._read or asyncio.wrap_future(start_thread(file.reread))
        await asyncio.wait([read], timeout=READ_WAIT_S)
        if not read.done():
            return False
        self._read = None
        if not self._replicas.follow_file(read.result()):
            return False
        logger.info("address_file_changed addresses=%s", ",".join(read.result()))
        return True
