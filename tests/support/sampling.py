"""A pytest plugin that keeps a seeded share of the tests.

`previous_release.py` copies it into a release, so it imports nothing from this repository.
"""

import random

import pytest


def pytest_addoption(parser: pytest.Parser) -> None:
    parser.addoption("--sample-share", type=float, default=1.0)
    parser.addoption("--sample-seed", default="")
    parser.addoption("--sample-mark", help="apply --sample-share only to the tests with this mark")
    parser.addoption("--sample-unmarked-share", type=float, default=1.0, help="the share of the other tests")
    parser.addoption("--sample-keep", action="append", default=[], help="keep every test under this path")


def pytest_collection_modifyitems(config: pytest.Config, items: list[pytest.Item]) -> None:
    option = config.option

    def share_of(item: pytest.Item) -> float:
        if "matches_golden_file" in item.name or item.nodeid.startswith(tuple(option.sample_keep)):
            return 1.0
        is_unmarked = option.sample_mark and item.get_closest_marker(option.sample_mark) is None
        return option.sample_unmarked_share if is_unmarked else option.sample_share

    items[:] = [
        item
        for item in items
        if random.Random(f"{option.sample_seed} {item.nodeid}").random() < share_of(item)
    ]
