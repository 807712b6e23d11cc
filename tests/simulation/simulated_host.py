"""A simulated host that runs the real journal and snapshot store on its disk."""

from collections.abc import Callable
from typing import TypeVar

from raftcoord.storage.journal.journal import Journal
from raftcoord.storage.snapshot.store import SnapshotMeta, SnapshotStore
from raftcoord.testing.world.disk import HostDisk, ProcessDisk
from raftcoord.testing.world.scheduler import Scheduler, seeded_rng
from simulator.faults.bit_rot import JOURNAL, SNAPSHOTS
from tests.simulation.process_helpers import finish, new_process, pass_time

SEGMENT_BYTES = 8192

_T = TypeVar("_T")


class Host:
    """A single host. `disk` is the current process's view of its disk."""

    def __init__(self, seed: int = 1, *, sync_s: float = 0.01) -> None:
        self.scheduler = Scheduler()
        self.host_disk = HostDisk(seeded_rng(seed, "disk"), sync_s=sync_s)
        self.store = self.host_disk.store
        self.rng = seeded_rng(seed, "power")
        self.store.directories |= {"/data", JOURNAL, SNAPSHOTS}
        self.start()

    def start(self) -> None:
        """Start a new process on the host."""
        self.process = new_process(self.scheduler)
        self.disk = ProcessDisk(self.host_disk, self.process)

    def restart(self, *, power: bool = False) -> None:
        """Kill the process, or cut the host's power, and start a new process."""
        self.process.kill()
        if power:
            self.store.lose_power(self.rng)
        else:
            self.store.kill()
        self.start()

    def run(self, function: Callable[[], _T]) -> _T:
        """Call a function inside the process."""

        async def work() -> _T:
            return function()

        return finish(self.process, work())

    def took(self, function: Callable[[], object]) -> float:
        """Return how long a function blocks the process, in simulated seconds."""

        async def work() -> float:
            before_s = self.process.now
            function()
            return self.process.now - before_s

        took_s = finish(self.process, work())
        pass_time(self.scheduler, 60)
        return took_s

    def open_journal(self, snapshot: tuple[int, int] | None = None) -> Journal:
        """Open the journal as the engine does."""
        return Journal.open(disk=self.disk, directory=JOURNAL, segment_bytes=SEGMENT_BYTES, snapshot=snapshot)

    def open_snapshots(self) -> SnapshotStore:
        """Open the snapshot store as the engine does."""
        return SnapshotStore.open(disk=self.disk, directory=SNAPSHOTS)

    def write_snapshot(self, store: SnapshotStore, index: int, state: bytes = b"state") -> SnapshotMeta:
        """Write a snapshot that ends with an entry of term 1."""
        return finish(self.process, store.write(index, 1, iter([state])))


def fill(journal: Journal, first: int, last: int, *, size: int = 700) -> None:
    """Append entries of term 1, syncing after each."""
    for index in range(first, last + 1):
        journal.add(bytes([index % 256]) * size, index, 1)
        journal.sync()
