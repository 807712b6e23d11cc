"""The recovery design holds at small bounds, and fails when any one of its guards is removed."""

import re

import pytest

from tests.model.searches import INCOMPLETE, MODEL, QUICK, missing_tools, run_search

pytestmark = pytest.mark.slow

needs_spin = pytest.mark.skipif(bool(missing_tools()), reason=f"not installed: {', '.join(missing_tools())}")


@needs_spin
@pytest.mark.parametrize("name", QUICK)
@pytest.mark.sampled
def test_model_checker_search_has_expected_outcome(name: str) -> None:
    result = run_search(QUICK[name])
    assert result.outcome in QUICK[name].expected, (
        f"{result.details}\nreplay: python tests/model/searches.py -v {name}"
    )


@needs_spin
def test_depth_limited_model_check_is_reported_incomplete() -> None:
    assert run_search(QUICK["rollback"], depth_max=5).outcome == INCOMPLETE


def test_every_recovery_model_guard_is_disabled_in_some_search() -> None:
    guards = set(re.findall(r"(?:#ifn?def |defined\()(NO_\w+)", MODEL.read_text(encoding="utf-8")))
    assert guards == {word for each in QUICK.values() for word in re.findall(r"NO_\w+", each.switches)}
