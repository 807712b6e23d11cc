"""Workload for misbehaving read-only clients, which start excessive waits and send malformed requests.

Other clients must be unaffected. Only the scenario "guests" uses it.
"""

import asyncio
from collections.abc import Iterable
from contextlib import suppress
from typing import Any, Final

from raftcoord import aio
from raftcoord.protocol.errors import RaftcoordError
from raftcoord.protocol.frames import encode_frame
from raftcoord.protocol.operation import SEQUENCE_MAX
from raftcoord.testing.world.violation import Violation
from simulator.caller import Caller, step_timeout_s
from simulator.kind import Call
from simulator.records import Record
from simulator.scenarios.scenario import Step

_LARGE: Final[list[Any]] = [[]] * 30_000
_NUMBER: Final = SEQUENCE_MAX - 1  # a sequence that the client never uses
MALFORMED_REQUESTS: Final[tuple[Any, ...]] = (
    [_NUMBER, 0, _LARGE],
    [_NUMBER, 0, [17, _LARGE]],
    [_NUMBER, 0, [17, b"name", True, *range(9)]],
    [_NUMBER, 0, [9999]],
    [_NUMBER, _LARGE, [17, b"name"]],
    [-_NUMBER, "look", [17, _LARGE]],
    [-_NUMBER, "look", [16, b"name", b"value"]],
    [-_NUMBER, _LARGE],
    _LARGE,  # the replica closes the connection after this request or the next
    {"a": "dict"},
)


async def _wait_for_many(caller: Caller, step: Step, value: str) -> None:
    """Wait concurrently for many variables that are never set."""
    client = caller.objects.client

    async def wait(number: int) -> None:
        with suppress(RaftcoordError):
            await aio.Variable(f"{step.name}{number}/{value:x<100}", client=client).get(step_timeout_s(step))

    await caller.call(step, "wait_for_many", None, asyncio.gather(*map(wait, range(step.count))))


async def _send_malformed(caller: Caller, step: Step, value: str) -> None:
    """Send a malformed request on the client's connection."""
    core = caller.objects.client._cores.own
    connection = None if core is None else core.dispatcher.connection
    if connection is not None:
        connection.send(encode_frame(MALFORMED_REQUESTS[step.count % len(MALFORMED_REQUESTS)]))


CALLS: Final = (
    Call("wait_for_many", 1, _wait_for_many, waits=True),
    Call("send_nonsense", 1, _send_malformed),
)


def check_read_only_isolation(records: Iterable[Record], guests: Iterable[str]) -> None:
    """Check that no other client got `StoreFull`. Only the read-only clients could have filled the store."""
    names = set(guests)
    for record in records if names else ():
        if record.client not in names and record.hit_store_full:
            raise Violation("read-only token isolation", f"{record} was rejected as over quota")
