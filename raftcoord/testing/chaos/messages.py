"""The messages between the user's pytest process and a test interpreter.

The protocol is JSON lines: the interpreter reads an `InterpreterSpec`, then one `Task` per run, and replies
to each with an `Outcome`.
"""

from typing import Final

import msgspec

REPLICAS: Final = ("r1", "r2", "r3")  # host names
# Outcome kinds for a test that did not run to completion:
NOT_STARTED: Final = "not begun"
NO_RESPONSE: Final = "no answer"


class InterpreterSpec(msgspec.Struct):
    """The test that an interpreter runs.

    Attributes:
        arguments: the command-line arguments of the user's pytest.
        test: the test, as a pytest command-line argument.
    """

    arguments: list[str]
    test: str


class Task(msgspec.Struct):
    """One run.

    Attributes:
        skipped: the numbers of the planned faults to skip.
        fault: a systematic fault such as "kill@3", or `points.NO_FAULT`. It replaces the seed's random plan.
        responses: the fault-free run's `Outcome.responses`, to which the seed's plan is scaled.
    """

    seed: int
    skipped: list[int] = []
    fault: str = ""
    responses: list[list[int]] = []


class Outcome(msgspec.Struct):
    """The result of one run.

    Attributes:
        failure: the failure message with its traceback; empty if the test passed.
        kind: the failure category, for comparing runs: an exception name, "raftcoord", "waits", "skipped",
            `NOT_STARTED` or `NO_RESPONSE`.
        injected: the numbers of the planned faults that were injected.
        lines: the trace of a failed test; see `report.TimelineEvent`.
        output: the captured output of a failed test.
        fault_count: the number of faults injected, whether planned, systematic or requested by the test.
        systematic_fault: a description of the task's fault, if it was injected.
        responses: for each call of `Chaos.run`, how many responses each worker received.
        seen, reached, candidates: see `points.InjectionPoints`.
        warnings, doubts: see `audit.py`.
    """

    failure: str = ""
    kind: str = ""
    injected: list[int] = []
    lines: list[tuple[float, str, str, bool]] = []
    output: str = ""
    fault_count: int = 0
    systematic_fault: str = ""
    responses: list[list[int]] = []
    seen: list[str] = []
    reached: list[str] = []
    candidates: list[str] = []
    warnings: list[str] = []
    doubts: list[str] = []
