"""State machine safety checker: the same log must give the same results and state on every replica.

Checked invariants:
  1. Every replica applies every entry once and in order, and its state never regresses while it runs.
  2. An entry has the same payload and the same outcome on every replica.
  3. The state after an entry is byte-identical on all replicas, even after a restore from a snapshot.
  4. The store's byte count is exact, and so is the byte count of each prefix.
"""

import zlib
from bisect import bisect_right
from typing import Any, Final

import msgspec

from raftcoord.machine import Machine
from raftcoord.protocol.quota import QuotaState
from raftcoord.protocol.sessions import SessionOrigins
from raftcoord.testing.world.violation import Violation
from simulator.checks.oracle import Oracle
from simulator.checks.prefix_recount import counted_by_prefix, recounted_by_prefix
from simulator.checks.probe import postponed_waits, size_of_store, state_of, untracked_deadlines
from simulator.kinds.queue import learn_item_ids
from simulator.model.store import compare

FULL_ENDS_AT: Final = 0.9  # fraction of the quota below which the store must not be full
DIGEST_EVERY: Final = 16  # entries; hashing the state after every entry would be too slow

_encode: Final = msgspec.msgpack.Encoder(enc_hook=list).encode  # a `FrozenList` counts as a list


class StateChecks:
    """Compares the entries, outcomes and states of all replicas. See `Observer` in `raft_checks/probe.py`."""

    def __init__(self, oracle: Oracle) -> None:
        self.oracle = oracle
        self._indexes: list[int] = []  # indexes of the entries with commands, in order
        self._outcomes: list[tuple[int, int]] = []  # their (payload CRC, outcome CRC)
        self._digests: dict[int, int] = {}  # count of entries applied -> CRC of the state
        self._counts: dict[str, int] = {}  # replica -> count of entries applied

    def __repr__(self) -> str:
        return f"<StateChecks entries={len(self._indexes)} digests={len(self._digests)}>"

    def on_started(self, name: str) -> None:
        """Record that a replica started with an empty state machine."""
        self._counts[name] = 0

    def on_applied(self, name: str, index: int, payload: bytes, applied: Any, machine: Machine) -> None:
        """Check an applied entry against the oracle if it is new, or else against its first application."""
        count = self._counts[name]
        outcome = (zlib.crc32(payload), _crc_of(applied))
        if count == len(self._indexes):
            if self._indexes and index <= self._indexes[-1]:
                raise Violation(
                    "applied once and in order", f"{name} applies {index} after {self._indexes[-1]}"
                )
            self._indexes.append(index)
            self._outcomes.append(outcome)
            self.oracle.apply_entry(index, payload, applied, postponed_waits(machine))
            learn_item_ids(self.oracle.model, machine)
            if self.oracle.model.quotas.limits:
                self.oracle.model.quotas.end_batch(recounted_by_prefix(machine))
        elif index != self._indexes[count]:
            raise Violation(
                "applied once and in order", f"{name} applies {index}, expected {self._indexes[count]}"
            )
        elif outcome != self._outcomes[count]:
            what = "payload" if outcome[0] != self._outcomes[count][0] else "outcome"
            raise Violation(
                "same log, same state", f"{name} has a different {what} for entry {index}: {applied!r:.300}"
            )
        self._counts[name] = count + 1
        if (count + 1) % DIGEST_EVERY == 0:
            self._compare_state(name, count + 1, machine)

    def on_restored(self, name: str, index: int, machine: Machine) -> None:
        """Check the state that a replica restored from a snapshot at `index`."""
        count = bisect_right(self._indexes, index)
        if count < self._counts[name]:
            raise Violation("monotonic state", f"{name} restores a snapshot at {index} over a newer state")
        self._counts[name] = count
        self._compare_state(name, self._counts[name], machine)

    def on_snapshot(self, name: str, index: int, machine: Machine) -> None:
        """Check the state of a replica that starts a snapshot."""
        self._compare_state(name, self._counts[name], machine)

    def on_backup(self, index: int, machine: Machine) -> None:
        """Check the state in a backup taken at `index`."""
        self._compare_state("a backup", bisect_right(self._indexes, index), machine)

    def _compare_state(self, name: str, count: int, machine: Machine) -> None:
        recounted_bytes = size_of_store(machine)
        if machine.store_bytes != recounted_bytes:
            raise Violation(
                "the store knows its size",
                f"{name} counts {machine.store_bytes} bytes but stores {recounted_bytes}",
            )
        counted, recounted = counted_by_prefix(machine), recounted_by_prefix(machine)
        if counted != recounted:
            raise Violation(
                "the store knows its size", f"{name} counts {dict(counted)} but stores {dict(recounted)}"
            )
        if forgotten := untracked_deadlines(machine):
            raise Violation("timely notifications", f"{name} has not scheduled the expiry of {forgotten}")
        if count == len(self._indexes):
            self._compare_origins(name, machine)
        digest = zlib.crc32(_encode(state_of(machine)))
        expected_digest = self._digests.setdefault(count, digest)
        if expected_digest != digest:
            last = self._indexes[count - 1] if count else 0
            raise Violation("same log, same state", f"{name} has a different state after entry {last}")

    def _compare_origins(self, name: str, machine: Machine) -> None:
        """Check the sessions' hosts and processes. Only operator tools read them, so no workload does."""
        read = SessionOrigins(list(self.oracle.model.sessions))
        if (actual := machine.query(read)) != (expected := self.oracle.model.read(read)):
            raise Violation("machine", f"{name}: {read} returns {actual}, expected {expected}")

    def compare_snapshots(self, machines: dict[str, Machine]) -> None:
        """Check that all replicas would now write byte-identical snapshots."""
        snapshots = {name: b"".join(machine.begin_snapshot()) for name, machine in machines.items()}
        if len(set(snapshots.values())) > 1:
            sizes = {name: (len(data), zlib.crc32(data)) for name, data in snapshots.items()}
            raise Violation("same log, same state", f"snapshots differ at the end: {sizes}")

    def check_quota_state(self, machines: dict[str, Machine], store_bytes_max: int) -> None:
        """Check that a quiescent store is full at or above its quota, and not full well below it."""
        for name, machine in machines.items():
            held, is_full = machine.quota_used_bytes, machine.quota_state is not QuotaState.HAS_ROOM
            has_room = not store_bytes_max or held < FULL_ENDS_AT * store_bytes_max
            if (has_room and is_full) or (not has_room and held >= store_bytes_max and not is_full):
                text = f"{name} uses {held} of {store_bytes_max} bytes but is {machine.quota_state.name}"
                raise Violation("quota state", text)

    def compare_with_model(self, machines: dict[str, Machine]) -> None:
        """Check each replica's final state against the model, for every object that ever existed."""
        model = self.oracle.model
        for name, machine in machines.items():
            if machine.counts() != model.counts():
                raise Violation("machine", f"{name} ends with {machine.counts()}, expected {model.counts()}")
            for operation in self.oracle.final_reads():
                expected, actual = model.read(operation), machine.query(operation)
                if not compare(expected, actual, lambda number: None):
                    raise Violation(
                        "machine", f"{name}: final read {operation} returns {actual}, expected {expected}"
                    )


def _crc_of(applied: Any) -> int:
    return zlib.crc32(_encode((applied.results, applied.completed, applied.opened, applied.ended)))
