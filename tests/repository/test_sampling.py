"""A sample of marked tests omits no other test, repeats for a seed, and reaches every test over time."""

from __future__ import annotations

from types import SimpleNamespace

import pytest

from tests.support import sampling

MARKED = {f"sampled_{number}" for number in range(100)}
OTHERS = {f"other_{number}" for number in range(100)}


def sample(seed: int, mark: str | None = "sampled") -> set[str]:
    items = [
        SimpleNamespace(
            name=name, nodeid=name, get_closest_marker={name.partition("_")[0]: pytest.mark.sampled}.get
        )
        for name in MARKED | OTHERS
    ]
    option = SimpleNamespace(sample_share=0.25, sample_seed=str(seed), sample_mark=mark)
    sampling.pytest_collection_modifyitems(SimpleNamespace(option=option), items)
    return {item.name for item in items}


def test_sample_of_a_mark_keeps_all_other_tests() -> None:
    assert sample(1) >= OTHERS
    assert 10 < len(sample(1) & MARKED) < 40
    assert 10 < len(sample(1, mark=None) & OTHERS) < 40


def test_each_seed_repeats_its_sample_and_together_they_cover_every_test() -> None:
    assert sample(1) == sample(1) != sample(2)
    assert set().union(*map(sample, range(40))) >= MARKED
