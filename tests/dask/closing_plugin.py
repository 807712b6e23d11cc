"""A planted bug that the life-cycle suite must catch. Workers import it from here."""

import asyncio

from raftcoord.dask import RaftcoordPlugin
from raftcoord.dask.shared_clients import close, shared_clients


class ClosingPlugin(RaftcoordPlugin):
    """A broken variant, which closes the client under running tasks."""

    async def teardown(self, worker):
        for client in shared_clients.leave(worker, may_run_tasks=False):
            await asyncio.to_thread(close, client)
