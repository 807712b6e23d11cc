"""Celery integration: a broker, a result backend and a beat scheduler.

    import raftcoord.celery

    app = Celery("shop", broker="raftcoord://a,b,c", backend="raftcoord://")
    app.conf.beat_scheduler = "raftcoord"

Celery finds the backend and the scheduler through entry points. kombu has no entry points for transports, so
the application must import this package to register the broker.
"""

from __future__ import annotations

import functools
from typing import Any

try:
    from celery import group, signals
    from kombu.transport import TRANSPORT_ALIASES
except ImportError as error:
    raise ImportError("raftcoord.celery requires Celery: pip install 'raftcoord[celery]'") from error

from raftcoord.celery.publishing import pipeline
from raftcoord.celery.quota import mark_main_loop

__all__ = ["pipeline"]

TRANSPORT_ALIASES["raftcoord"] = "raftcoord.celery.transport:Transport"

_apply_group = group.apply_async


@functools.wraps(_apply_group)
def _apply_group_in_pipeline(*args: Any, **kwargs: Any) -> Any:
    """Pipeline a group's tasks. Celery publishes them one at a time and offers no hook for batching."""
    with pipeline():  # has no effect on other brokers
        return _apply_group(*args, **kwargs)


def _prepare_worker(**_: Any) -> None:
    from raftcoord.celery.worker import prepare  # producers need not import Celery's worker

    prepare()


group.apply_async = _apply_group_in_pipeline
signals.worker_init.connect(_prepare_worker)
signals.worker_ready.connect(mark_main_loop)
