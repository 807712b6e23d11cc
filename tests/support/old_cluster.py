"""A replica whose cluster stays at an old version, for tests with real processes."""

import asyncio
import contextlib
from concurrent.futures import Future, ThreadPoolExecutor

from raftcoord import aio
from raftcoord.protocol.versions import THIS_RELEASE, Release
from tests.support.server_harness import free_address, serving


def release_at(version):
    """Return this release, limited to `version`."""
    return Release(THIS_RELEASE.name, THIS_RELEASE.first_releases[:version])


@contextlib.contextmanager
def cluster_at(version, directory, *, can_upgrade=False, **settings):
    """Serve one replica in a thread, and yield its address. With `can_upgrade`, it runs this release."""
    address, stop = Future(), Future()

    async def serve():
        release, settings["peers"] = release_at(version), {"r1": free_address()}
        if can_upgrade:
            async with (
                serving(directory, release=release, **settings) as first,
                aio.Client(first.config.listen, set_as_default=False) as client,
            ):
                await client.connect()  # an unused cluster would be bootstrapped again
            release = THIS_RELEASE
        async with serving(directory, release=release, **settings) as server:
            address.set_result(server.config.listen)
            await asyncio.wrap_future(stop)

    with ThreadPoolExecutor(1) as pool:
        served = pool.submit(asyncio.run, serve())
        try:
            yield address.result(timeout=60)
        finally:
            stop.set_result(None)
            served.result()
