"""A demo worker process: waits at a gate, then runs a task from `tasks.py`."""

import multiprocessing
import signal
import time
from collections.abc import Callable
from typing import Any, NamedTuple

from raftcoord import Client, Queue, Variable

GATE_WAIT_S = 60.0


class Report(NamedTuple):
    """A task's result and its finish time on the monotonic clock, which all local processes share."""

    result: Any
    finished_s: float


def connect(address: str) -> None:
    """Initialize a worker process and create its default client."""
    signal.signal(signal.SIGINT, signal.SIG_IGN)  # the parent process handles Ctrl-C
    Client(address, name=multiprocessing.current_process().name, session_ttl="5s", pause_max=0, token="")


def work(task: Callable[[int], Any], number: int) -> Report:
    """Report ready, wait at the gate, run the task, and report done."""
    Variable(("ready", task.__name__)).add(1)
    Queue(("gate", task.__name__)).get(timeout=GATE_WAIT_S)
    result = task(number)
    finished_s = time.monotonic()
    Variable(("done", task.__name__)).add(1)
    return Report(result, finished_s)
