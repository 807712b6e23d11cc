"""Keeps `tools/mutation/equivalent.toml` in step with the code that it quotes."""

import pytest

from mutation.functions import functions_in
from mutation.project import RAFTCOORD
from mutation.report import read_marks, stale_marks

pytestmark = pytest.mark.slow


def test_equivalent_mutant_list_has_no_stale_entry() -> None:
    marks = read_marks(RAFTCOORD.root / RAFTCOORD.marks)
    assert marks
    stale = stale_marks(marks.values(), functions_in(RAFTCOORD.root, RAFTCOORD.mutated_modules()))
    assert not stale, f"update or remove these entries in {RAFTCOORD.marks}:\n\n" + "\n\n".join(
        mark.key for mark in stale
    )
