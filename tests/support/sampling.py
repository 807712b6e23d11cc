"""A pytest plugin that keeps a seeded share of the test files, whose tests share clusters.

The tests with `--sample-mark` are sampled one by one: they are sweeps, and one file can have hundreds.

`previous_release.py` copies it into a release, so it imports nothing from this repository.
"""

import random

import pytest


def pytest_addoption(parser: pytest.Parser) -> None:
    parser.addoption("--sample-share", type=float, default=1.0)
    parser.addoption("--sample-seed", default="")
    parser.addoption("--sample-mark", help="sample the tests with this mark one by one")
    parser.addoption("--sample-keep", action="append", default=[], help="keep every test under this path")


def pytest_collection_modifyitems(config: pytest.Config, items: list[pytest.Item]) -> None:
    option = config.option

    def is_kept(item: pytest.Item) -> bool:
        if "matches_golden_file" in item.name or item.nodeid.startswith(tuple(option.sample_keep)):
            return True
        is_marked = option.sample_mark and item.get_closest_marker(option.sample_mark) is not None
        unit = item.nodeid if is_marked else item.nodeid.partition("::")[0]
        return random.Random(f"{option.sample_seed} {unit}").random() < option.sample_share

    items[:] = filter(is_kept, items)
