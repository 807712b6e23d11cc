"""The writes that the `lock` and `groups` workloads make under a grant, and their checker.

Each write increments the object's counter, so its result is its position in the log. The holder writes
itself, or through a child task or a pool call. That delegate writes once more, as a *leftover*, if the lock
was lost or the job was not acknowledged.

Checked invariants:
  1. No write takes effect after a write under a later grant of the same scope.
  2. No leftover's write takes effect.
  3. No write is refused under a grant that is then released or acknowledged. This is checked only in a
     client's first session, because another worker's lost lock refuses all writes of the client.
"""

import asyncio
import contextlib
from collections.abc import AsyncIterator, Container, Iterable, Iterator, Sequence
from dataclasses import dataclass
from typing import Any, Final, NamedTuple

from jepsen_tests.clients.delegates import HOLDER, Invoke, delegate, places_of
from jepsen_tests.clients.worker import Worker
from jepsen_tests.history import HTTP, Call
from jepsen_tests.workloads.workload import Problem

WRITE: Final = "write_fenced"  # the value is a `Write`; the result is the new value of the counter
_REFUSALS: Final = ("FencedLockLost", "LockLost")


class Write(NamedTuple):
    """What the history records about a write.

    Attributes:
        scope: grants of one object exclude each other if they have the same scope.
        place: where the write is made; see `clients/delegates.py`.
    """

    fence: int
    scope: str
    place: str
    is_leftover: bool = False


@dataclass(frozen=True, slots=True)
class Writer:
    """Writes under one grant. Without a `counter` it does nothing, because the grant fences no write."""

    worker: Worker
    key: str
    counter: Any
    invoke: Invoke
    template: Write

    async def read(self, claim: Any) -> None:
        """Read the claim's item in the delegate, if there is one."""
        if self.template.place != HOLDER:
            await self.invoke(lambda: claim.value)

    async def write_around(self, pause_s: float) -> None:
        """Write before and after a pause. The second write follows any loss that the first one meets."""
        await self._write(self.template)
        await asyncio.sleep(pause_s)
        await self._write(self.template)

    async def write_as_leftover(self) -> None:
        """Write from the delegate, although the holder has ended the grant without success."""
        if self.template.place != HOLDER:
            await self._write(self.template._replace(is_leftover=True))

    async def _write(self, write: Write) -> None:
        async def add() -> Any:
            return await self.invoke(self.counter.add)

        if self.counter is not None:
            await self.worker.call(WRITE, self.key, write, add())


@contextlib.asynccontextmanager
async def writer(worker: Worker, key: str, fence: int, scope: str | None) -> AsyncIterator[Writer]:
    """Yield a writer for the grant that the caller has just received. An ungrouped claim has no `scope`."""
    counter, place = None, HOLDER
    if scope is not None and not worker.client.endswith(f":{HTTP}"):  # a gateway's lease fences no write
        counter = await worker.objects.make_handle("Variable", f"{key}.writes", type=int)
        place = worker.rng.choice(places_of(worker.objects))
    async with delegate(worker, place) as invoke:
        yield Writer(worker, key, counter, invoke, Write(fence, scope or "", place))


def first_sessions(calls: Iterable[Call]) -> dict[str, int]:
    """Return the id of each client's first session."""
    sessions: dict[str, int] = {}
    for call in calls:
        if (session := call.session_before or call.session) is not None:
            sessions.setdefault(call.client, session)
    return sessions


def check_writes(calls: Sequence[Call], kept: Container[int]) -> Iterator[Problem]:
    """Check the writes among the calls on one object.

    Args:
        kept: the fencing tokens that were released or acknowledged in their client's first session.
    """
    writes = [call for call in calls if call.f == WRITE]
    newest: dict[str, Call] = {}
    for call in sorted((call for call in writes if call.type == "ok"), key=lambda call: call.result):
        write = Write(*call.value)
        successor = newest.setdefault(write.scope, call)
        what = f"{call.key}: a write with fencing token {write.fence} ({write.place}) took effect"
        if write.fence < (newest_fence := Write(*successor.value).fence):
            text = f"{what} after a write with token {newest_fence}"
            yield Problem(what="no stale write", text=text, calls=[successor, call])
            continue
        if write.is_leftover:
            yield Problem(what="no stale write", text=f"{what} after its grant had ended", calls=[call])
        newest[write.scope] = call
    for call in writes:
        if (call.error or "").startswith(_REFUSALS) and (write := Write(*call.value)).fence in kept:
            text = f"{call.key}: a write ({write.place}) was refused while token {write.fence} was held"
            yield Problem(what="healthy writes succeed", text=f"{text}: {call.error}", calls=[call])
