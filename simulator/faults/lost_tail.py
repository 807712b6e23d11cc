"""Simulates a single replica whose disk loses the end of its log, and that may lose power while it recovers.

The main simulation cannot do this, because its checks follow one history.

Checked invariants:
  1. The replica serves again, without its old sessions, and with larger fencing tokens than ever before.
"""

from collections.abc import Callable
from itertools import count
from typing import Any, Final

from raftcoord.raft.mark_writer import INTERVAL_S
from raftcoord.storage.journal.segment import HEADER_BYTES
from raftcoord.testing.raft_checks.probe import SYNCED_MARK_PATH
from raftcoord.testing.world.hosts import ReplicaHost, server_config
from raftcoord.testing.world.scheduler import seeded_rng
from raftcoord.testing.world.violation import Violation
from raftcoord.testing.world.world import World
from simulator.checks.lock_contenders import LockContenders
from simulator.faults.bit_rot import stored_batches
from simulator.faults.disaster_recovery import BOOTSTRAP_S, LOST_S, SECRET, SEGMENT_BYTES

LOSSES: Final = 2
_STARTUP_OPERATIONS: Final = 45  # about as many disk operations as a start without the tail takes


class LostTailWorld(World[ReplicaHost]):
    """One replica that grants a lock, and repeatedly loses some of the grants."""

    def __init__(self, seed: int, on_event: Callable[[float, str, Any], None] | None = None) -> None:
        super().__init__(seed)
        self._on_event, self._rng = on_event, seeded_rng(seed, "lost tail")
        config = server_config(
            "r1", ["r1"], ops_listen="", secret=SECRET, segment_bytes=SEGMENT_BYTES, found=True
        )
        self._host = self.replicas["r1"] = ReplicaHost(
            "r1", config, number=1, seed=seed, scheduler=self.scheduler, network=self.network
        )
        self._contenders = LockContenders(self, SECRET)

    def close(self) -> None:
        self._contenders.kill()
        super().close()

    def run(self) -> None:
        """Run the simulation to completion. Raises Violation."""
        host = self._host
        host.start()
        self._grant_lock()
        for _ in range(LOSSES):
            kept = stored_batches(host.disk.store)[-1].number
            for _ in range(self._rng.randint(1, 3)):
                if self._rng.random() < 0.2:
                    host.request(lambda server: server._engine.snapshot())
                self._grant_lock()
            self.scheduler.run(self.scheduler.now + 2 * INTERVAL_S)  # the manual excludes the last second
            host.crash(power=True, down_s=LOST_S)
            self._lose_tail_after(kept)
            self._restart()
            self._grant_lock()

    def _grant_lock(self) -> None:
        contenders, previous = self._contenders, self._contenders.fence
        contenders.start()
        self._wait_until(lambda: contenders.grants > 0, "the lock is granted")
        if contenders.fence <= previous:
            raise Violation(
                "a lost tail reissues nothing", f"fencing token {contenders.fence} follows {previous}"
            )
        contenders.stop()
        self.scheduler.run(self.scheduler.now + INTERVAL_S)

    def _lose_tail_after(self, kept: int) -> None:
        store = self._host.disk.store
        batches = [each for each in stored_batches(store) if each.number > kept]
        # The first batch of a segment may hold the only hard state. Its loss is more than a lost tail.
        first = self._rng.choice([each for each in batches if each.start > HEADER_BYTES])
        for batch in batches[batches.index(first) :]:
            data = store.contents()[batch.path]
            store.put_file(batch.path, data[: batch.start].ljust(len(data), b"\0"))
        if self._rng.random() < 0.3:
            store.put_file(SYNCED_MARK_PATH, None)
        if self._on_event is not None:
            self._on_event(self.scheduler.now, "r1", f"loses its log from batch {first.number} on")

    def _restart(self) -> None:
        host, operations, fatal = self._host, count(), self._rng.randrange(_STARTUP_OPERATIONS)

        def lose_power_once(kind: str, path: str) -> None:
            if next(operations) == fatal:
                host.crash_now(power=True, down_s=INTERVAL_S)

        host.disk.on_operation = lose_power_once
        host.start_soon()
        self._wait_until(lambda: host.leads, "the replica serves")
        host.disk.on_operation = None
        self.scheduler.run(self.scheduler.now + INTERVAL_S)  # far less than a session's TTL
        if host.server is not None and host.server.counts()["sessions"]:
            raise Violation("a lost tail reissues nothing", "a session has outlived the loss of its writes")

    def _wait_until(self, condition: Callable[[], bool], what: str) -> None:
        self.scheduler.run(self.scheduler.now + BOOTSTRAP_S, condition)
        if not condition():
            raise Violation("a lost tail reissues nothing", f"timed out waiting until {what}")
