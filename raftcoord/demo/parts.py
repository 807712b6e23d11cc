"""The parts of the demo, each with its setup, the point at which the leader is killed, and a result check."""

from collections import Counter
from collections.abc import Callable, Sequence
from dataclasses import dataclass
from typing import Any, Final

from raftcoord import Queue, Variable
from raftcoord.demo import tasks

WORKERS: Final = 10
ITEMS: Final = 2_000
POWERS: Final = [1, 32, 243, 1024, 3125, 7776, 16807, 32768, 59049, 100000]
_NUMBERS: Final = range(1, WORKERS + 1)
_HALF: Final = WORKERS // 2


@dataclass(frozen=True, slots=True)
class CheckResult:
    """Whether a part's results are correct, and a summary of them."""

    passed: bool
    text: str


@dataclass(frozen=True, slots=True, kw_only=True)
class Part:
    """One scenario of the demo.

    The leader is killed when `progress()` reaches `kill_at` out of `total`. Only `tokens_before_kill` workers
    run before then; the rest start during the failover.
    """

    title: str
    task: Callable[[int], Any]
    set_up: Callable[[], None]
    check: Callable[[Sequence[Any]], CheckResult]
    tokens_before_kill: int = _HALF
    kill_at: int = _HALF
    total: int = WORKERS
    progress: Callable[[], int] | None = None  # None counts finished workers


def _check_failures(results: Sequence[Any]) -> CheckResult:
    messages = Counter(Queue("failures").get(timeout=0, batch=True))
    expected = Counter(
        f"{x} ** 5 Failed : unsupported operand type(s) for ** or pow(): 'int' and 'str'"
        for x in _NUMBERS
        if x % 2
    )
    powers_hold = results == [None if x % 2 else POWERS[x - 1] for x in _NUMBERS]
    example = min(messages, default="no message")
    return CheckResult(
        messages == expected and powers_hold, f'{messages.total()} messages such as "{example}"'
    )


def _reset_counter() -> None:
    Variable("counter").set(1)


def _check_racy(results: Sequence[Any]) -> CheckResult:
    final = int(Variable("counter").get(timeout=0))
    # Lost updates are expected here, but a value that no worker wrote would be an error.
    passed = len(results) == WORKERS and final in results
    return CheckResult(
        passed, f"{WORKERS} increments from 1 gave {final}: {WORKERS + 1 - final} lost updates, as expected"
    )


def _check_counted(results: Sequence[Any]) -> CheckResult:
    final = int(Variable("counter").get(timeout=0))
    passed = sorted(results) == list(range(2, WORKERS + 2)) and final == WORKERS + 1
    return CheckResult(passed, f"returned {sorted(results)}")


def _fill_queue() -> None:
    queue: Queue = Queue("items")
    queue.put_many(list(range(1, ITEMS + 1)))
    queue.put_many([tasks.END_OF_ITEMS] * WORKERS)


def _check_drained(results: Sequence[Any]) -> CheckResult:
    seen = Counter(item for taken in results for item in taken)
    duplicated = seen.total() - len(seen)
    missing = len(set(range(1, ITEMS + 1)) - seen.keys())
    unexpected = len(seen.keys() - set(range(1, ITEMS + 1)))
    shares = sorted(len(taken) for taken in results)
    text = (
        f"{seen.total():,} items, {missing} missing, {duplicated} duplicated; "
        f"{shares[0]:,} to {shares[-1]:,} each"
    )
    return CheckResult(not (missing or duplicated or unexpected), text)


PARTS: Final = (
    Part(
        title="x ** y with the shared variable y = 5",
        task=tasks.power,
        set_up=lambda: Variable("y").set(5),
        check=lambda results: CheckResult(results == POWERS, str(results)),
    ),
    Part(
        title='odd x raised to the string "5": errors reported through a queue',
        task=tasks.power_of_text,
        set_up=lambda: None,
        check=_check_failures,
    ),
    Part(
        title="a shared counter without a lock",
        task=tasks.increment_without_lock,
        set_up=_reset_counter,
        check=_check_racy,
    ),
    Part(
        title="a shared counter under a lock",
        task=tasks.increment_under_lock,
        set_up=_reset_counter,
        check=_check_counted,
        tokens_before_kill=WORKERS,
        progress=lambda: int(Variable("counter").get(timeout=0)) - 1,
    ),
    Part(
        title="a shared counter with atomic add",
        task=tasks.add,
        set_up=_reset_counter,
        check=_check_counted,
    ),
    Part(
        title=f"a queue of 1…{ITEMS:,} drained without a lock",
        task=tasks.drain,
        set_up=_fill_queue,
        check=_check_drained,
        tokens_before_kill=WORKERS,
        kill_at=ITEMS // 2,
        total=ITEMS,
        progress=lambda: ITEMS - Queue("items").qsize(),
    ),
)
