"""A pytest plugin that collects the garbage of a test that ignores leak warnings, while they are ignored.

Otherwise its unclosed socket would fail whichever later test triggers a full garbage collection.
`previous_release.py` copies this plugin into a release, so it imports nothing from this repository.
"""

import gc

import pytest


def pytest_runtest_teardown(item: pytest.Item) -> None:
    filters = [text for mark in item.iter_markers("filterwarnings") for text in mark.args]
    if "ignore::ResourceWarning" in filters:
        gc.collect()
