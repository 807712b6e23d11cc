"""Planted bugs in the writing, transfer, installation and contents of snapshots."""

from collections.abc import Iterator
from typing import Any

from raftcoord.machine.machine import Machine
from raftcoord.machine.session import Session
from raftcoord.machine.snapshot import CopyOnWrite
from raftcoord.machine.wait_queue import Waiters, encode_waiters
from raftcoord.objects.queue.replica import queue
from raftcoord.objects.variable import state as variable
from raftcoord.raft.compaction import Compaction
from raftcoord.raft.follower import Follower
from raftcoord.raft.interface import Role
from raftcoord.storage.journal.journal import Journal
from raftcoord.storage.snapshot import store
from raftcoord.storage.snapshot.store import SnapshotStore
from raftcoord.storage.snapshot.transfer import SnapshotMeta, SnapshotReceiver
from tests.simulation.broken.deep_backtrack import leader_that_sends_again
from tests.simulation.broken.registry import Unsynced, patched, variant

# Storage.


@variant
def snapshot_named_before_synced() -> Iterator[None]:
    """A snapshot is renamed into place before its contents are synced."""
    make = store._SnapshotWriter.__init__

    def broken(self: Any, file: Any, header: Any) -> None:
        make(self, Unsynced(file), header)

    with patched(store._SnapshotWriter, __init__=broken):
        yield


@variant
def snapshot_name_not_synced() -> Iterator[None]:
    """A snapshot is used, and older ones are deleted, before its rename is durable."""

    def broken(store: Any, temporary_path: str, meta: SnapshotMeta) -> None:
        store._disk.rename(temporary_path, meta.path)

    with patched(SnapshotStore, _commit=broken):
        yield


@variant
def log_compacted_before_snapshot() -> Iterator[None]:
    """The log is compacted, and its segments deleted, before the covering snapshot is durable."""
    run = Compaction.take_snapshot

    async def broken(self: Any, *, overwrite: bool = False) -> None:
        index = self._journal.applied_index
        if index > self.snapshot_index and index >= self._journal.first_index:
            self._journal.compact_to(self._first_index_to_keep(index))
            await self._disk.run(self._journal.collect_garbage)
        await run(self, overwrite=overwrite)

    with patched(Compaction, take_snapshot=broken):
        yield


@variant
def journal_not_aligned() -> Iterator[None]:
    """A restarted replica keeps its log even where the snapshot has replaced it."""
    with patched(Journal, _align_to_snapshot=lambda self, snapshot: None):
        yield


# Transfer.


@variant
def older_snapshot_installed() -> Iterator[None]:
    """A follower installs any snapshot from the leader, however old it is."""

    async def install(self: Any, peer: str, receiver: SnapshotReceiver) -> None:
        try:
            meta = await self._store.install(receiver)
        finally:
            self.is_installing = False
        if self._core.role is not Role.LEADER:
            self._state_machine.restore(self._store.read())
            self._journal.reset_to(meta.index, meta.term)
            self._on_installed(meta)

    def next_index(self: Any, index: int, term: int) -> int:
        return 0 if index < self._journal.commit_index else int(needless(self, index, term))

    needless = Follower._next_index_if_redundant
    installer = patched(Follower, _install=install, _next_index_if_redundant=next_index)
    with (
        leader_that_sends_again(),
        installer,
        patched(SnapshotStore, _is_newest=lambda self, meta: True),
    ):
        yield


@variant
def received_snapshot_not_synced() -> Iterator[None]:
    """A received snapshot is installed before its contents are synced."""
    check = SnapshotStore._check_received

    def broken(store: Any, receiver: Any) -> SnapshotMeta:
        receiver._file = Unsynced(receiver._file)
        return check(store, receiver)

    with patched(SnapshotStore, _check_received=broken):
        yield


@variant
def chunk_commits_unverified() -> Iterator[None]:
    """A snapshot chunk commits the log up to its index, even if the log has diverged."""

    def broken(self: Any, index: int, term: int) -> int:
        journal = self._journal
        if index <= journal.commit_index:
            return int(journal.commit_index) + 1
        if journal.first_index <= index <= journal.last_index:
            journal.commit_index = index
            return index + 1
        return 0

    with patched(Follower, _next_index_if_redundant=broken):
        yield


@variant
def applied_not_moved_by_install() -> Iterator[None]:
    """After installing a snapshot, a replica reapplies entries that the snapshot covers."""
    install = Follower._install

    async def broken(self: Any, peer: str, receiver: SnapshotReceiver) -> None:
        applied = self._journal.applied_index
        await install(self, peer, receiver)
        self._journal.applied_index = applied

    with patched(Follower, _install=broken):
        yield


# Contents.


@variant
def snapshot_not_frozen() -> Iterator[None]:
    """Entries applied while a snapshot is being written leak into it."""
    with patched(CopyOnWrite, touch=lambda self, item: None):
        yield


@variant
def dedupe_forgotten_in_snapshots() -> Iterator[None]:
    """Snapshots omit the cached results that deduplicate requests."""
    fields = Session.fields

    def broken(session: Any) -> list[Any]:
        values = fields(session)
        values[5] = []
        return values

    with patched(Session, fields=broken):
        yield


@variant
def counter_not_in_snapshots() -> Iterator[None]:
    """After a snapshot restore, fencing tokens and revisions restart from the newest session id."""
    restore = Machine._restore_values

    def broken(machine: Any, values: Iterator[Any]) -> None:
        restore(machine, values)
        machine._context.number = max(machine._context.sessions, default=0)

    with patched(Machine, _restore_values=broken):
        yield


@variant
def waiters_sorted_in_snapshots() -> Iterator[None]:
    """Snapshots store an object's waiters by session instead of in arrival order."""

    def broken(waiters: Waiters) -> list[Any]:
        return sorted(encode_waiters(waiters), key=lambda fields: (fields[0], fields[1]))

    with patched(queue, encode_waiters=broken), patched(variable, encode_waiters=broken):
        yield


@variant
def old_snapshot_end_discards_copy_on_write() -> Iterator[None]:
    """Ending an older snapshot discards the copy-on-write state of a newer one."""
    with patched(CopyOnWrite, end=lambda copies, generation: setattr(copies, "_saved", None)):
        yield
