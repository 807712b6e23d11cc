"""A sample has the requested share, repeats for a seed, and reaches every test over time."""

from types import SimpleNamespace

import pytest

from tests.support import sampling

MARKED = {f"sampled_{number}" for number in range(100)}
OTHERS = {f"other_{number}" for number in range(100)}


def sample(seed, mark="sampled", share=0.25, keep="none", names=MARKED | OTHERS) -> set[str]:
    items = [
        SimpleNamespace(
            name=name, nodeid=name, get_closest_marker={name.partition("_")[0]: pytest.mark.sampled}.get
        )
        for name in names
    ]
    option = SimpleNamespace(
        sample_share=share,
        sample_seed=str(seed),
        sample_mark=mark,
        sample_keep=[keep],
    )
    sampling.pytest_collection_modifyitems(SimpleNamespace(option=option), items)
    return {item.name for item in items}


def test_sample_has_the_requested_share() -> None:
    assert 45 < len(sample(1, share=0.6) & OTHERS) < 75
    assert 10 < len(sample(1) & MARKED) < 40
    assert 10 < len(sample(1, mark=None) & OTHERS) < 40


def test_kept_paths_stay_whole() -> None:
    assert sample(1, share=0, keep="other_9") == {"other_9", *(f"other_9{n}" for n in range(10))}


def test_sample_takes_whole_files_but_single_marked_tests() -> None:
    files = [
        {f"{kind}_{file}::{test}" for test in range(40)}
        for kind in ("other", "sampled")
        for file in range(20)
    ]
    kept = sample(1, share=0.4, names=set().union(*files))
    counts = [len(kept & tests) for tests in files]
    assert set(counts[:20]) == {0, 40}
    assert all(0 < count < 40 for count in counts[20:])


def test_each_seed_repeats_its_sample_and_together_they_cover_every_test() -> None:
    assert sample(1) == sample(1) != sample(2)
    assert set().union(*map(sample, range(40))) >= MARKED
