"""Checks why an expected failure fails, and skips its failure report.

Building a report takes longer than the search, and `test_failures.py` covers reports. With `--raftcoord-seed`
or `--raftcoord-seeds`, these tests run as a user's tests would.
"""

import sys

import pytest

from raftcoord.testing.chaos.seeds import Search, default_tasks


@pytest.hookimpl(tryfirst=True)
def pytest_pyfunc_call(pyfuncitem: pytest.Function) -> bool | None:
    """Require the systematic search, with a single seed after it, to expose each bug."""
    is_buggy, option = pyfuncitem.get_closest_marker("xfail") is not None, pyfuncitem.config.getoption
    is_one_run = "raftcoord.testing.chaos.one_run" in sys.modules
    if not is_buggy or is_one_run or option("--raftcoord-seed") or option("--raftcoord-seeds"):
        return None
    search = Search(pyfuncitem, default_tasks(1), lambda passed, total: None)
    search.run()
    if search.failed is not None:
        task, outcome = search.failed
        assert outcome.kind.endswith("NotEnded") or outcome.kind.lower().startswith("assert"), outcome.failure
        pytest.fail(f"{task} exposes the bug")
    return True
