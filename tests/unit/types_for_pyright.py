"""Sample user code that `make test-pyright` checks, to pin what Pyright accepts and rejects.

This file is never run. Each `pyright: ignore` marks an error that Pyright must find.
"""
# pyright: standard, reportUnnecessaryTypeIgnoreComment=error

import contextlib
import itertools
from typing import Annotated, Any, Literal, Optional, assert_type

import raftcoord
from raftcoord import aio
from raftcoord.dask import Lock


def blocks(client: raftcoord.Client, jobs: raftcoord.Queue[int]) -> None:
    with client, Lock("total"), raftcoord.Semaphore(("tenant", 7), 2), raftcoord.RLock("report"):
        pass
    with raftcoord.Service("web").register("host1:8000"), raftcoord.Lock("report").hold(timeout=5):
        pass
    with contextlib.ExitStack() as stack:
        stack.enter_context(raftcoord.Lock("report"))
    with raftcoord.Lock("report") as lock:
        (lock.fence or 0).upper()  # pyright: ignore[reportAttributeAccessIssue]
    with jobs.claim() as job:
        job.value.upper()  # pyright: ignore[reportAttributeAccessIssue]
    claims = jobs.claims()
    claims = itertools.islice(claims, 100)
    for claim in claims:
        with claim:
            claim.value.bit_length()


async def async_blocks(client: aio.Client, jobs: aio.Queue[int]) -> None:
    async with client, aio.Lock("report"), aio.Semaphore("40170952", 2):
        pass
    async with contextlib.AsyncExitStack() as stack:
        await stack.enter_async_context(aio.Lock("report"))
    async with contextlib.aclosing(jobs.claims(prefetch=10)) as claims:
        claim = await anext(claims)
        claim.value.upper()  # pyright: ignore[reportAttributeAccessIssue]
        await claim.ack()


type Blobs = list[bytes]


def type_expressions(kind: type[bytes] | None) -> None:
    assert_type(raftcoord.Variable("a", type=int | None).get(), int | None)
    assert_type(raftcoord.Variable("a", type=Optional[bytes]).get(), bytes | None)  # noqa: UP045
    assert_type(raftcoord.Queue("a", type=Literal["on", "off"]).get(), Literal["on", "off"])
    assert_type(raftcoord.Pub("a", type=Annotated[int, "id"]), raftcoord.Pub[int])
    assert_type(raftcoord.Sub("a", type=Blobs), raftcoord.Sub[list[bytes]])
    assert_type(aio.Variable("a", type=int | str), aio.Variable[int | str])
    assert_type(aio.Queue("a", type=Blobs), aio.Queue[list[bytes]])
    assert_type(aio.Pub("a", type=Literal[1, 2]), aio.Pub[Literal[1, 2]])
    assert_type(aio.Sub("a", type=Annotated[bytes, "new"]), aio.Sub[bytes])
    assert_type(raftcoord.Variable("a"), raftcoord.Variable[Any])
    assert_type(aio.Queue("a", type=None), aio.Queue[Any])
    raftcoord.Queue("a", type=kind)
    raftcoord.Variable("a", type=5)  # pyright: ignore[reportArgumentType, reportCallIssue]
