"""Planted bugs in the handling of a full store and of full disks."""

from collections.abc import Iterator
from typing import Any

from raftcoord.brokers import quota as broker_quota
from raftcoord.machine import Machine
from raftcoord.machine.object_kind import ObjectKind
from raftcoord.machine.prefix_quotas import PrefixQuotas
from raftcoord.objects.event.state import Events
from raftcoord.objects.semaphore.state import Semaphores
from raftcoord.objects.store.operations import Commit, UseReserve
from raftcoord.objects.topic.state import Topics
from raftcoord.protocol.errors import Code
from raftcoord.protocol.operation import Stores
from raftcoord.protocol.quota import QuotaState
from raftcoord.protocol.requests import UndecodedRequest
from raftcoord.raft.compaction import Compaction
from raftcoord.server import runner
from raftcoord.server.api.dispatch import Requests
from raftcoord.server.leader.quota import Quota
from raftcoord.server.ops.status import Observation
from raftcoord.storage.space_reserve import Reserves
from tests.simulation.broken.registry import patched, variant


@variant
def quota_checked_before_log() -> Iterator[None]:
    """The leader rejects writes to a full store before the log, even retries that already took effect."""
    log = Requests._propose

    def broken(self: Any, connection: Any, request: Any) -> None:
        if self._batcher._machine.quota_state.rejects(request.operation.stores):
            connection.respond(request.sequence, Code.STORE_FULL, None)
        else:
            log(self, connection, request)

    with patched(Requests, _propose=broken):
        yield


@variant
def store_stays_full() -> Iterator[None]:
    """A store stays full, no matter how much is deleted."""
    fullness = Quota._fullness

    def broken(self: Any) -> QuotaState:
        before: QuotaState = self._machine.quota_state
        return max(fullness(self), before)

    with patched(Quota, _fullness=broken):
        yield


@variant
def reserve_has_no_limit() -> Iterator[None]:
    """A store accepts writes into the reserve, however far it is over quota."""
    with patched(UseReserve, stores=Stores.NOTHING):
        yield


@variant
def reserve_stays_closed() -> Iterator[None]:
    """A full store rejects writes into the reserve like any other write."""
    with patched(UseReserve, stores=Stores.DATA):
        yield


@variant
def reserve_write_sent_twice() -> Iterator[None]:
    """A client repeats a write that the reserve has accepted."""
    send_to_reserve = broker_quota._send_to_reserve

    async def broken(operation: Any, send: Any) -> Any:
        await send_to_reserve(operation, send)
        return await send_to_reserve(operation, send)

    with patched(broker_quota, _send_to_reserve=broken):
        yield


@variant
def deleted_objects_stay_counted() -> Iterator[None]:
    """The bytes of a deleted object stay counted."""

    def broken(self: Any, name: bytes) -> None:
        del self.table[name]

    with patched(ObjectKind, drop=broken):
        yield


@variant
def full_disk_exits_process() -> Iterator[None]:
    """A replica exits when its disk is full instead of waiting for space."""
    with patched(runner, is_out_of_space=lambda error: False):
        yield


@variant
def reserves_made_once() -> Iterator[None]:
    """A space reserve is not recreated after it has been released."""
    needs_work = Reserves.needs_resize

    def broken(self: Any, snapshot_bytes: int) -> bool:
        is_first = not self.snapshot.size_bytes
        return is_first and needs_work(self, snapshot_bytes)

    with patched(Reserves, needs_resize=broken):
        yield


@variant
def snapshot_during_replay() -> Iterator[None]:
    """After a restart, a replica snapshots old state while it is still replaying the log."""

    async def broken(self: Any) -> None:
        return

    with patched(Compaction, _wait_for_apply=broken):
        yield


@variant
def lost_quota_proposal_awaited() -> Iterator[None]:
    """A leader deposed while proposing the quota state still waits for that proposal when reelected."""
    demote = Quota.demote

    def broken(self: Any) -> None:
        is_in_flight = self._is_in_flight
        demote(self)
        self._is_in_flight = is_in_flight

    with patched(Quota, demote=broken):
        yield


@variant
def failed_snapshot_not_reported() -> Iterator[None]:
    """A snapshot request that fails on a full disk reports an older snapshot as its result."""
    with patched(Compaction, written_index=lambda self: self.snapshot_index):
        yield


@variant
def snapshot_enospc_error_persists() -> Iterator[None]:
    """After one snapshot fails on a full disk, later requests report that error although there is space."""
    run = Compaction.take_snapshot

    async def broken(self: Any, *, overwrite: bool = False) -> None:
        before = self.last_error
        await run(self, overwrite=overwrite)
        self.last_error = self.last_error or before

    with patched(Compaction, take_snapshot=broken):
        yield


@variant
def refused_snapshot_forgets_its_log() -> Iterator[None]:
    """After a snapshot fails on a full disk, only later entries count towards the next, so the log grows."""
    run = Compaction.take_snapshot

    async def broken(self: Any, *, overwrite: bool = False) -> None:
        tried_at = self._retry_at
        await run(self, overwrite=overwrite)
        if self._retry_at != tried_at:
            self.bytes_since_snapshot = 0

    with patched(Compaction, take_snapshot=broken):
        yield


@variant
def full_disk_fails_health_check() -> Iterator[None]:
    """A replica that is only waiting for disk space reports unhealthy, so Kubernetes restarts it."""
    with patched(Observation, is_waiting_for_space=False):
        yield


@variant
def readers_use_store_quota() -> Iterator[None]:
    """State held by read-only clients counts towards the store's quota."""
    with patched(Machine, quota_used_bytes=property(lambda self: self.store_bytes)):
        yield


@variant
def readers_forgotten_in_snapshots() -> Iterator[None]:
    """After a snapshot restore, a replica does not enforce the quota of read-only clients."""
    restore = Machine._restore_values

    def broken(self: Any, values: Any) -> None:
        with patched(Machine, _recount_readers=lambda self: None):
            restore(self, values)

    with patched(Machine, _restore_values=broken):
        yield


@variant
def malformed_request_crashes_replica() -> Iterator[None]:
    """A large message that is not a valid request crashes the replica."""
    handle = Requests._handle_other

    def broken(self: Any, connection: Any, message: Any) -> None:
        assert type(message) is not UndecodedRequest
        handle(self, connection, message)

    with patched(Requests, _handle_other=broken):
        yield


@variant
def deleted_event_stays_charged() -> Iterator[None]:
    """A prefix keeps paying for a cleared event."""

    def broken(self: Any, name: bytes) -> None:
        self.context.store_bytes -= self.table.pop(name).size_bytes

    with patched(Events, drop=broken):
        yield


@variant
def transaction_bypasses_prefix_quota() -> Iterator[None]:
    """A transaction may write to a full prefix."""
    with patched(Commit, additions=lambda self: []):
        yield


@variant
def full_prefix_blocks_other_prefixes() -> Iterator[None]:
    """One full prefix refuses the writes of all prefixes."""
    with patched(PrefixQuotas, rejects=lambda self, name, stores: max(self.full.values()).rejects(stores)):
        yield


@variant
def prefix_quotas_forgotten_in_snapshots() -> Iterator[None]:
    """After a snapshot restore, a replica does not enforce prefix quotas."""
    with patched(PrefixQuotas, on_restored=PrefixQuotas.settle):
        yield


@variant
def held_semaphore_expires() -> Iterator[None]:
    """A semaphore's `unused_ttl` runs while it has leases."""
    with patched(Semaphores, is_in_use=lambda self, item: bool(item.waiters)):
        yield


@variant
def topic_expires_under_subscriber() -> Iterator[None]:
    """A blocked subscriber does not stop its topic's idle timer."""
    with patched(Topics, register_wait=ObjectKind.register_wait):
        yield
