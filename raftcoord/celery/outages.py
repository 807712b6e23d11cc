"""Decides which of Celery's calls wait for the end of an outage.

If a task's retry, callback or result raises, Celery fails the task and acknowledges its message. The worker's
session may have survived the outage, so nothing would redeliver the task.

Invariants:
  1. A call that the broker or the backend makes for an accepted task never fails because of an outage.
  2. Only that call is retried, never the task, errback or signal handler that made it.
  3. Other callers get an error after their timeout. The main loop leaves its writes to a job.
"""

from __future__ import annotations

from collections.abc import Callable
from typing import Final, TypeVar

from raftcoord.brokers.outages import OUTAGES, keep_trying
from raftcoord.celery import quota
from raftcoord.celery.background import task_states
from raftcoord.protocol.errors import AccessDenied, AuthenticationFailed, LimitReached

_RESOLVABLE: Final = (AccessDenied, AuthenticationFailed, LimitReached)  # by an operator

_T = TypeVar("_T")


def outlast(call: Callable[[], _T]) -> _T:
    """Make a call to the cluster. For an accepted task, retry it for as long as an outage lasts."""
    return keep_trying(call) if quota.is_in_task() else call()


def outlast_for_state(call: Callable[[], _T]) -> _T:
    """Like `outlast`, for a task's state. A job also waits for an operator: it has no caller to raise to."""
    return keep_trying(call, OUTAGES + _RESOLVABLE) if task_states.is_current_thread else outlast(call)
