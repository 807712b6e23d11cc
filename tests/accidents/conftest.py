"""Speeds up these tests: each search starts at a seed known to fail, and skips the failure report.

Building a report takes longer than the search, and `test_failures.py` covers reports. With `--raftcoord-seed`
or `--raftcoord-seeds`, these tests run as a user's tests would.
"""

from __future__ import annotations

import sys
from typing import Final

import pytest

from raftcoord.testing.accidents.seeds import SeedSearch

FOUND_BY: Final = {
    "test_a_counter_that_is_read_and_written[get_and_set]": 1,
    "test_a_counter_that_is_read_and_written[get_and_set_with_a_lock]": 7,
    "test_orders_that_are_taken_with_get": 6,
    "test_a_holder_that_does_not_look_at_its_fence[Lock]": 7,
    "test_a_holder_that_does_not_look_at_its_fence[Election]": 36,
    "test_a_message_that_was_read_and_not_handled": 21,
}


@pytest.hookimpl(tryfirst=True)
def pytest_pyfunc_call(pyfuncitem: pytest.Function) -> bool | None:
    first, option = FOUND_BY.get(pyfuncitem.name), pyfuncitem.config.getoption
    is_one_run = "raftcoord.testing.accidents.one_run" in sys.modules
    if first is None or is_one_run or option("--raftcoord-seed") or option("--raftcoord-seeds"):
        return None
    (mark,) = pyfuncitem.iter_markers("raftcoord_seeds")
    search = SeedSearch(pyfuncitem, [*range(first, mark.args[0] + 1), *range(1, first)], lambda passed: None)
    search.run()
    if search.failed is not None:
        seed, outcome = search.failed
        assert outcome.kind.endswith("NotEnded") or outcome.kind.lower().startswith("assert"), outcome.failure
        pytest.fail(f"seed {seed} exposes the bug")
    return True
