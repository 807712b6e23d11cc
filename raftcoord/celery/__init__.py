"""Celery on raftcoord: a broker, a result backend and a scheduler for beat.

    import raftcoord.celery

    app = Celery("shop", broker="raftcoord://a,b,c", backend="raftcoord://")
    app.conf.beat_scheduler = "raftcoord"

Celery finds the backend and the scheduler by their entry points. kombu has none for brokers, so a program
must import this package.
"""

from __future__ import annotations

import functools
from typing import Any

try:
    from celery import group, signals
    from kombu.transport import TRANSPORT_ALIASES
except ImportError as error:
    raise ImportError("raftcoord.celery needs Celery: pip install 'raftcoord[celery]'") from error

from raftcoord.celery.publishing import pipeline

__all__ = ["pipeline"]

TRANSPORT_ALIASES["raftcoord"] = "raftcoord.celery.transport:Transport"

_apply_group = group.apply_async


@functools.wraps(_apply_group)
def _apply_group_in_pipeline(*args: Any, **kwargs: Any) -> Any:
    """Celery publishes the tasks of a group one by one, and has no hook around that."""
    with pipeline():  # which other brokers do not notice
        return _apply_group(*args, **kwargs)


def _prepare_worker(**_: Any) -> None:
    from raftcoord.celery.worker import prepare  # a program that only publishes does not load Celery's worker

    prepare()


group.apply_async = _apply_group_in_pipeline
signals.worker_init.connect(_prepare_worker)
