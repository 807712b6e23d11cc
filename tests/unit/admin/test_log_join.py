"""Joining damaged logs uses only what log matching proves."""

import pytest

from raftcoord.backup.log_join import join_runs
from raftcoord.storage.journal.memory_log import NO_OP


def run(first, terms):
    return [(b"\0%d" % index, index, int(term)) for index, term in enumerate(terms, start=first)]


@pytest.mark.parametrize(
    ("runs", "snapshots", "expected"),
    [
        pytest.param([run(3, "12"), run(1, "11")], [], ((0, 0), run(1, "1112")), id="same term"),
        pytest.param([run(1, "11"), run(3, "33")], [], ((0, 0), run(1, "11")), id="entry 2 may be of term 2"),
        pytest.param([run(1, "11"), run(4, "11")], [], ((0, 0), run(1, "11")), id="gap"),
        pytest.param([run(1, "11111"), run(2, "12")], [], ((0, 0), run(1, "112")), id="deposed leader"),
        pytest.param([run(1, "1"), run(4, "112")], [(1, 4)], ((1, 4), run(5, "12")), id="other snapshot"),
        pytest.param([run(1, "11111")], [(2, 3)], ((2, 3), []), id="superseded by snapshot"),
        pytest.param([run(1, "1"), [(NO_OP, 2, 1), *run(3, "2")]], [], ((0, 0), run(1, "1")), id="stub"),
        pytest.param(
            [[(NO_OP, 2, 1), *run(3, "2")], run(1, "11")], [], ((0, 0), run(1, "112")), id="stub filled"
        ),
        pytest.param([run(1, "11"), [(b"\0other", 2, 1), *run(3, "1")]], [], None, id="two histories"),
    ],
)
def test_join_follows_log_matching(runs, snapshots, expected):
    assert join_runs(runs, snapshots) == expected
