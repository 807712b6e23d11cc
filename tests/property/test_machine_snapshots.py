"""Snapshots taken while commands are applied, and determinism across replicas with different histories.

Properties:
  1. A snapshot with commands applied between its slices equals an atomic snapshot taken at its start.
  2. A restored machine produces the same snapshot and behaves like the original.
  3. A replica that is restored at random points produces the same results, effects, responses and snapshots
     as a replica that is never restored.
  4. Corruption raises ValueError.
"""

import contextlib
import itertools
import random
import zlib
from collections.abc import Iterator
from typing import Any

import msgpack
import msgspec
import pytest
from hypothesis import given, settings
from hypothesis import strategies as st

from raftcoord.machine import Machine, snapshot
from raftcoord.objects.kinds import KINDS
from raftcoord.protocol.errors import Code
from simulator.checks.probe import size_of_store
from tests.property.machine_actions import (
    FOCUSES,
    OPENED,
    Expire,
    Open,
    Player,
    Step,
    played,
    steps,
    steps_of_seed,
)
from tests.support.hypothesis_profiles import examples
from tests.support.machine_harness import restored
from tests.support.machine_harness import snapshot as whole
from tests.support.random_operations import questions

pytestmark = pytest.mark.slow

HEADER_BYTES = 300
CODES = {int(code) for code in Code}


@pytest.fixture(autouse=True, scope="module")
def tiny_slices() -> Iterator[None]:
    """End a slice after every value, even within an object, so commands can run between any two values."""
    patch = pytest.MonkeyPatch()
    patch.setattr(snapshot, "_PARTS_PER_SLICE_MAX", 1)
    yield
    patch.undo()


@pytest.mark.parametrize("seed", range(70))
def test_incremental_snapshot_is_isolated_from_concurrent_commands(seed: int) -> None:
    rng = random.Random(seed)
    log = steps_of_seed(seed)
    machine, player = played([])

    def work(count: int) -> None:
        for step in itertools.islice(log, count):
            player.play(machine, step)

    for _ in range(8):
        work(rng.randint(0, 60))
        expected = whole(machine)
        slices = machine.begin_snapshot()
        written = []
        while part := list(itertools.islice(slices, rng.randint(1, 9))):
            written += part
            work(rng.randint(0, 6))
        assert b"".join(written) == expected


@pytest.mark.parametrize("seed", range(2 * len(FOCUSES)))
def test_every_command_copies_on_write_during_snapshot(seed: int) -> None:
    """Checks single steps: in a longer run, one step's copy-on-write could hide another step's missing
    copy.
    """
    machine, player = played([])
    for step in itertools.islice(steps_of_seed(seed), 80):
        expected = whole(machine)
        slices = machine.begin_snapshot()
        player.play(machine, step)
        assert b"".join(slices) == expected, step


@settings(max_examples=examples(60), deadline=None, print_blob=True)
@given(before=steps, between=steps, after=steps, slices_written=st.integers(0, 20))
def test_aborted_snapshot_does_not_affect_next_snapshot(
    before: list[Step], between: list[Step], after: list[Step], slices_written: int
) -> None:
    machine, player = played(before)
    aborted = machine.begin_snapshot()
    for _ in zip(range(slices_written), aborted, strict=False):
        pass
    for step in between:
        player.play(machine, step)
    aborted.close()
    expected = whole(machine)
    slices = machine.begin_snapshot()
    for step in after:
        player.play(machine, step)
    assert b"".join(slices) == expected


@pytest.mark.parametrize("seed", range(10))
def test_snapshot_slices_are_cut_at_part_and_byte_limits(seed: int, monkeypatch: pytest.MonkeyPatch) -> None:
    machine, player = played([])
    for step in itertools.islice(steps_of_seed(seed), 300):
        player.play(machine, step)
    parts = [len(part) for part in machine.begin_snapshot()]  # in this module, each slice has one part
    with monkeypatch.context() as patch:
        patch.setattr(snapshot, "_PARTS_PER_SLICE_MAX", 5)
        assert len(parts) // 6 < len(list(machine.begin_snapshot())) <= len(parts) // 5 + 1
    monkeypatch.setattr(snapshot, "_PARTS_PER_SLICE_MAX", 1_000_000)
    monkeypatch.setattr(snapshot, "_SLICE_BYTES", 200)
    *slices, last = [len(part) for part in machine.begin_snapshot()]
    assert all(200 <= size < 200 + max(parts) for size in slices)
    assert last < 200 + max(parts)
    assert sum(slices) + last == sum(parts)


def test_copy_on_write_state_is_freed_when_snapshot_ends() -> None:
    machine, player = played([])
    for slices_written in range(3):
        slices = machine.begin_snapshot()
        player.play(machine, Expire((0,)))
        assert "saved=1" in repr(machine._context.cow)
        list(itertools.islice(slices, slices_written))
        slices.close()
        assert "saved=None" in repr(machine._context.cow)
        player.play(machine, Open(10 + slices_written))


def test_second_snapshot_aborts_first_snapshot() -> None:
    machine, player = played([])
    first = machine.begin_snapshot()
    next(first)
    second = machine.begin_snapshot()
    with pytest.raises(RuntimeError):
        list(first)
    expected = whole(restored(whole(machine)))
    assert b"".join(machine.begin_snapshot()) == expected
    with pytest.raises(RuntimeError):
        list(second)
    player.play(machine, Open(7))
    assert whole(machine) != expected


def test_in_progress_snapshot_is_unaffected_by_restore() -> None:
    machine, _ = played([])
    expected, other = whole(machine), whole(played([Open(5)])[0])
    slices = machine.begin_snapshot()
    written = [next(slices)]
    machine.restore([other])
    assert b"".join([*written, *slices]) == expected
    assert whole(machine) == other


@settings(max_examples=examples(60), deadline=None, print_blob=True)
@given(
    log=steps,
    restores=st.lists(st.booleans(), max_size=60),
    chunk_bytes=st.integers(1, 100),
)
def test_replica_restored_at_random_points_stays_identical(
    log: list[Step], restores: list[bool], chunk_bytes: int
) -> None:
    steady, restless, player = Machine(KINDS), Machine(KINDS), Player()
    for index, step in enumerate([*OPENED, *log]):
        payload = player.entry_of(step)
        applied = steady.apply_entry(payload)
        assert restless.apply_entry(payload) == applied
        assert len(applied.results) == len(msgpack.unpackb(payload)[1])
        assert {code for code, _ in applied.results} <= CODES
        msgspec.msgpack.encode((applied.results, applied.completed))  # they must be encodable
        player.learn(applied)
        assert restless.next_deadline_ms() == steady.next_deadline_ms()
        if index < len(restores) and restores[index]:
            restless = restored(whole(restless), chunk_bytes)
            assert restless.counts() == steady.counts()
            assert restless.store_bytes == steady.store_bytes
    for question in questions():
        read = player.resolved(question)
        assert restless.query(read) == steady.query(read)
    assert whole(restless) == whole(steady)
    assert steady.store_bytes == size_of_store(steady)
    assert len(whole(steady)) < steady.store_bytes + HEADER_BYTES
    assert list(restless.sessions()) == list(steady.sessions())


@settings(max_examples=examples(100), deadline=None, print_blob=True)
@given(
    log=steps,
    path=st.lists(st.integers(0, 9), max_size=4),
    nonsense=st.sampled_from([None, True, -1, 0, 2**64 - 1, 1.5, b"", "", [], [1], {}, {1: []}, [[]] * 5]),
    remove=st.booleans(),
)
def test_fuzzed_snapshot_with_valid_checksum_raises_only_value_error(
    log: list[Step], path: list[int], nonsense: Any, remove: bool
) -> None:
    values = list(snapshot.read_values([whole(played(log)[0])]))
    place: Any = values
    for index in path:
        inner = place[index % len(place)]
        if type(inner) is not list or not inner:
            break
        place = inner
    index = (path or [0])[-1] % len(place)
    place[index : index + 1] = [] if remove else [nonsense]
    stream = b"".join(map(msgpack.packb, values))
    with contextlib.suppress(ValueError):
        Machine(KINDS).restore([stream + zlib.crc32(stream).to_bytes(4, "big")])
