"""A pytest plugin that keeps a seeded share of the tests.

`previous_release.py` copies it into a release, so it imports nothing from this repository.
"""

import random

import pytest


def pytest_addoption(parser: pytest.Parser) -> None:
    parser.addoption("--sample-share", type=float, default=1.0)
    parser.addoption("--sample-seed", default="")
    parser.addoption("--sample-mark", help="sample only the tests with this mark, and keep all others")


def pytest_collection_modifyitems(config: pytest.Config, items: list[pytest.Item]) -> None:
    share, seed, mark = config.option.sample_share, config.option.sample_seed, config.option.sample_mark
    items[:] = [
        item
        for item in items
        if "matches_golden_file" in item.name
        or (mark and item.get_closest_marker(mark) is None)
        or random.Random(f"{seed} {item.nodeid}").random() < share
    ]
