"""A pytest plugin that keeps a seeded share of the tests. `previous_release.py` copies it into a release."""

import random

import pytest


def pytest_addoption(parser: pytest.Parser) -> None:
    parser.addoption("--sample-share", type=float, default=1.0)
    parser.addoption("--sample-seed", default="")


def pytest_collection_modifyitems(config: pytest.Config, items: list[pytest.Item]) -> None:
    share, seed = config.option.sample_share, config.option.sample_seed
    items[:] = [
        item
        for item in items
        if "matches_golden_file" in item.name or random.Random(f"{seed} {item.nodeid}").random() < share
    ]
