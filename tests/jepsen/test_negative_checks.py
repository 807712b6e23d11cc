"""The checkers reject a false negative result, and accept the same call if it got no response."""

import pytest

from jepsen_tests.workloads.ready import PREPARE, PROBE
from tests.jepsen.history_builder import History

NOT_READY, NO_ANSWER, FALSE = "CallTimeout: not ready", "NoAnswer: no leader", "Refused: the wait timed out"


@pytest.mark.parametrize(
    ("workload", "prepare", "wait", "negative"),
    [
        ("register", ("write", 1, 1), "read", NOT_READY),
        ("topic", ("publish", [7], [1]), "read_topic", NOT_READY),
        ("barrier", ("set_event", None, True), "event_wait", FALSE),
        ("barrier", ("count_down", 8, 0), "latch_wait", FALSE),
        ("barrier", (PREPARE, None), PROBE, NOT_READY),
        ("barrier", (PREPARE, None), PROBE, FALSE),
        ("barrier", (PREPARE, None), PROBE, "BarrierBroken: it is broken"),
    ],
)
def test_negative_result_for_ready_object_is_invalid(workload, prepare, wait, negative) -> None:
    def is_invalid(error: str, returned_s: float) -> bool:
        history = History().call(*prepare, at=(1, 1.1))
        history.call(wait, None, kind="fail", error=error, at=(1.2, returned_s))
        history.call("read_all_finally", None, [[1, 7]])
        for event in history.events:
            event["session"] = 11
        return history.judged(workload) == "INVALID"

    assert is_invalid(negative, 1.3)
    assert not is_invalid(NO_ANSWER, 1.3)
    assert is_invalid(negative, 2.3) == (negative != FALSE)  # False is also the result of an outage
