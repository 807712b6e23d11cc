"""An asyncio crawler that uses a semaphore to allow two concurrent requests across all machines.

Prints:
    6 pages, at most 2 at a time
"""

import asyncio

from raftcoord import aio

PAGES = [f"https://example.org/{number}" for number in range(6)]


async def fetch(page: str) -> int:
    """Fetch a page, and return the number of requests in flight, including this request."""
    async with aio.Semaphore(2, "example.org") as requests:
        await asyncio.sleep(0.01)  # the request
        return await requests.get_value()


async def main() -> None:
    async with aio.Client():
        at_a_time = await asyncio.gather(*map(fetch, PAGES))
    print(len(at_a_time), "pages, at most", max(at_a_time), "at a time")


asyncio.run(main())
