"""The definition of a stalled lock or semaphore."""

import pytest

from raftcoord.protocol.stalls import Contention


@pytest.mark.parametrize(
    ("contention", "blocking_s", "is_stalled"),
    [
        pytest.param(Contention([7], 1, 30.0), 30.0, True, id="at the threshold"),
        pytest.param(Contention([7], 500, 29.9), 29.9, False, id="busy"),
        pytest.param(Contention([7], 0, 900.0), 0.0, False, id="no waiter"),
        pytest.param(Contention([], 1, 900.0), 0.0, False, id="no holder"),
        pytest.param(Contention([7], 1, None), 0.0, False, id="unknown age"),
        pytest.param(Contention([7], 1, 900.0, (7,)), 0.0, False, id="election"),
        pytest.param(Contention([7], 1, 900.0, [8]), 900.0, True, id="another session's variable"),
        pytest.param(Contention([7, 8], 1, 900.0, [7]), 900.0, True, id="a reader's variable"),
    ],
)
def test_a_lock_is_stalled_only_if_an_old_grant_blocks_a_call(
    contention: Contention, blocking_s: float, is_stalled: bool
) -> None:
    assert (contention.blocking_s, contention.is_stalled) == (blocking_s, is_stalled)


def test_a_free_lock_without_a_variable_is_no_election() -> None:
    assert not Contention([], 1, None).is_election
