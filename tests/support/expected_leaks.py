"""A pytest plugin that collects the garbage of a test that ignores leak warnings, while they are ignored.

Otherwise its unclosed socket would fail whichever later test triggers a full garbage collection.
`previous_release.py` copies this plugin into a release, so it imports nothing from this repository.
"""

import gc
import sys
import warnings

import pytest


def pytest_runtest_teardown(item: pytest.Item) -> None:
    filters = [text for mark in item.iter_markers("filterwarnings") for text in mark.args]
    if "ignore::ResourceWarning" in filters:
        gc.collect()


def pytest_runtest_logfinish() -> None:
    """Also collect what a failed test has left open. pytest keeps its frames alive in `sys`."""
    if hasattr(sys, "last_value"):
        with warnings.catch_warnings(action="ignore", category=ResourceWarning):
            for name in "last_type", "last_value", "last_traceback", "last_exc":
                vars(sys).pop(name, None)
            gc.collect()
