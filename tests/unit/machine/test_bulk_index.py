"""The bulk build of a table's name index after a snapshot is loaded."""

import random
import weakref
from collections.abc import Iterable

import pytest

from raftcoord.machine import bulk_index, sharded_dict, sorted_list, table
from raftcoord.machine.bulk_index import NameIndex, build_index
from raftcoord.machine.table import Table

STEP = 100


def runs_of(index: NameIndex) -> dict[int, list[bytes]]:
    assert all(len(run) == len(list(run)) for run in index.values())
    return {length: list(run) for length, run in index.items()}


def expected_runs(names: Iterable[bytes]) -> dict[int, list[bytes]]:
    runs: dict[int, list[bytes]] = {}
    for name in sorted(names):
        runs.setdefault(len(name), []).append(name)
    return runs


@pytest.mark.parametrize("seed", range(40))
def test_index_matches_table_after_changes_during_bulk_build(
    seed: int, monkeypatch: pytest.MonkeyPatch
) -> None:
    rng = random.Random(seed)
    monkeypatch.setattr(bulk_index, "STEP_NAMES_MAX", rng.choice((1, 4, 30)))
    monkeypatch.setattr(sorted_list, "BLOCK_VALUES_MAX", 4)
    monkeypatch.setattr(sharded_dict, "UNSHARDED_KEYS_MAX", 20)
    monkeypatch.setattr(sharded_dict, "CHUNK_KEYS_MAX", 10)
    monkeypatch.setattr(table, "NEW_NAMES_MAX", rng.choice((0, 5, 100)))
    monkeypatch.setattr(table, "SORTED_AT_ONCE_MAX", 3)
    pool = [bytes([first]) * length for first in range(25) for length in (1, 2, 3)]
    names: Table[int] = Table()
    names.load(dict.fromkeys(rng.sample(pool, 60), 0))
    for _ in range(rng.choice((10, 100, 400))):
        for name in rng.choices(pool, k=rng.randrange(5)):
            if name in names:
                del names[name]
            else:
                names[name] = 0
        names.index_backlog()
    while (index := names.sorted_names()) is None:
        pass
    assert runs_of(index) == expected_runs(names)
    for name in list(names):  # a deletion searches the blocks, so this checks their boundaries
        del names[name]
    assert names.sorted_names() == {}


class CountedName(bytes):
    """A name that counts how many distinct names are compared."""

    compared: set[int] = set()  # noqa: RUF012

    def __lt__(self, other: bytes) -> bool:
        self.compared.add(id(self))
        return bytes.__lt__(self, other)


@pytest.mark.parametrize("order", ["random", "ascending", "descending", "smallest are sampled"])
def test_bulk_build_step_compares_bounded_number_of_names(
    order: str, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(bulk_index, "STEP_NAMES_MAX", STEP)
    monkeypatch.setattr(bulk_index, "_BUCKETS_MAX", 10)
    count = 40 * STEP
    numbers = {
        "random": random.Random(0).sample(range(count), count),
        "ascending": list(range(count)),
        "descending": list(range(count, 0, -1)),
        "smallest are sampled": [number % STEP * count + number for number in range(count)],
    }[order]
    names = [CountedName(b"%08d" % number) for number in numbers]
    index: NameIndex = {}
    steps, is_running = build_index(index, [names]), True
    while is_running:
        CountedName.compared.clear()
        is_running = next(steps, False)
        assert len(CountedName.compared) <= 2 * STEP
    assert runs_of(index) == expected_runs(names)


def test_table_with_unfinished_bulk_build_is_freed_by_reference_counting(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    class Value:
        pass

    monkeypatch.setattr(bulk_index, "STEP_NAMES_MAX", 2)
    names: Table[Value] = Table()
    names.load({bytes([number]): Value() for number in range(50)})
    value = weakref.ref(names[b"\0"])
    assert names.sorted_names() is None
    del names
    assert value() is None
