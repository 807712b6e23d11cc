"""Planted bugs in job ids, in runs of claims, and in the listings that filter items."""

from collections.abc import Callable, Iterator
from contextlib import AbstractContextManager
from typing import Any

from msgspec.structs import replace

from raftcoord.machine.outcome import OK
from raftcoord.objects.queue.handles import acks
from raftcoord.objects.queue.handles.claim_handle import Claim
from raftcoord.objects.queue.replica import state
from raftcoord.objects.queue.replica.items import stored_value, with_stored_value
from raftcoord.objects.queue.replica.state import Queues
from raftcoord.objects.queue.stamps import stamped, time_ms_in, unstamped
from tests.simulation.broken.registry import patched, variant

# Job ids.


@variant
def job_id_issued_twice() -> Iterator[None]:
    """A put of several items draws one number from the counter, so the next put repeats their job ids."""
    stamp = Queues._stamped

    def broken(self: Any, values: list[bytes]) -> Any:
        number, result = self.context.number, stamp(self, values)
        self.context.number = min(self.context.number, number + 1)
        return result

    with patched(Queues, _stamped=broken):
        yield


def _stamping_again(is_affected: Callable[[bytes], bool]) -> AbstractContextManager[None]:
    """Make each claim give the affected stored values a new job id."""
    stamp_old_items = Queues._stamp_old_items

    def broken(self: Any, queue: Any, run: Any) -> None:
        stamp_old_items(self, queue, run)
        for offset, item in enumerate(run.items):
            if is_affected(value := stored_value(item)):
                (new,) = stamped([unstamped(value)], run.fence + offset, time_ms_in(value))
                run.items[offset] = with_stored_value(item, new)

    return patched(Queues, _stamp_old_items=broken)


@variant
def job_id_changes_with_each_claim() -> Iterator[None]:
    """Every claim replaces its item's job id."""
    with _stamping_again(lambda value: True):
        yield


@variant
def job_id_of_old_item_changes() -> Iterator[None]:
    """An item that was put below cluster version 11 gets a job id at each claim, not only at the first."""
    with _stamping_again(lambda value: not time_ms_in(value)):
        yield


@variant
def job_ids_repeat_after_a_restore() -> Iterator[None]:
    """Job ids have a counter of their own, which a restore does not advance."""

    def broken(self: Any, values: list[bytes]) -> Any:
        metadata = self.context.metadata
        metadata["job_ids"] = metadata.get("job_ids", 0) + len(values)
        return stamped(values, metadata["job_ids"] - len(values) + 1)

    with patched(Queues, _stamped=broken):
        yield


@variant
def job_id_is_the_fencing_token() -> Iterator[None]:
    """The client reports a claim's fencing token as its job id."""
    with patched(Claim, id=property(lambda claim: str(claim._hold.fence))):
        yield


# Runs.


@variant
def run_acknowledged_twice() -> Iterator[None]:
    """The client sends a batch of acknowledgements again, as a new command."""
    ack_many = acks._ack_many

    async def broken(states: Any) -> Any:
        await ack_many(states)
        return await ack_many(states)

    with patched(acks, _ack_many=broken):
        yield


@variant
def run_accepts_ended_claims() -> Iterator[None]:
    """`AckMany` reports success for claims that have ended, so their items can be acknowledged twice."""
    ack_many = Queues._ack_many
    with patched(Queues, _ack_many=lambda *arguments: ack_many(*arguments) and (OK, [])):
        yield


@variant
def run_acknowledged_whole() -> Iterator[None]:
    """`AckMany` also ends the other claims of a run."""
    ack_many = Queues._ack_many

    def broken(self: Any, session: Any, sequence: int, operation: Any) -> Any:
        claims = self.table[operation.name].claims if operation.name in self.table else {}
        runs = [claims.get(fence) for fence in operation.fences]
        fences = [*operation.fences, *(fence for fence, run in claims.items() if run in runs)]
        return ack_many(self, session, sequence, replace(operation, fences=fences))

    with patched(Queues, _ack_many=broken):
        yield


# Listings.


@variant
def listing_ignores_its_filter() -> Iterator[None]:
    """The listing of one group, or the search for a job id, returns all items."""
    list_stamped = state.list_stamped

    def broken(queue: Any, operation: Any, context: Any) -> Any:
        return list_stamped(queue, replace(operation, only=None), context)

    with patched(state, list_stamped=broken):
        yield
