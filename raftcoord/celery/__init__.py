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
    from celery import Task, current_app, group, signals
    from celery.app import utils as app_utils
    from celery.app.control import Control
    from celery.backends.rpc import RPCBackend
    from celery.result import ResultSet
    from kombu import Producer
    from kombu.transport import TRANSPORT_ALIASES
    from kombu.utils import url as kombu_url
except ImportError as error:
    raise ImportError("raftcoord.celery requires Celery: pip install 'raftcoord[celery]'") from error

from raftcoord.brokers.clients import SCHEME, redact_url
from raftcoord.celery.control import reply_queue_ttl_ms
from raftcoord.celery.patching import wrap
from raftcoord.celery.publishing import pipeline, retry_unfenced
from raftcoord.celery.quota import mark_main_loop
from raftcoord.celery.revoking import broadcast
from raftcoord.celery.routing import TEMPORARY_MS
from raftcoord.celery.time_limits import adopt_clock
from raftcoord.celery.waiting import throw_if_any_failed

__all__ = ["pipeline"]

TRANSPORT_ALIASES["raftcoord"] = "raftcoord.celery.transport:Transport"

_apply_group = group.apply_async
_store_reply = RPCBackend.store_result
_maybe_throw = ResultSet.maybe_throw
_maybe_declare = Producer.maybe_declare
_sanitize_url = kombu_url.sanitize_url


@functools.wraps(_apply_group)
def _apply_group_in_pipeline(*args: Any, **kwargs: Any) -> Any:
    """Pipeline a group's tasks. Celery publishes them one at a time and offers no hook for batching."""
    with pipeline():  # has no effect on other brokers
        return _apply_group(*args, **kwargs)


@functools.wraps(_store_reply)
def _store_expiring_reply(backend: Any, *args: Any, **kwargs: Any) -> Any:
    """Give the reply queue an idle TTL. The worker does not declare it, and a late reply recreates it."""
    token = reply_queue_ttl_ms.set(round(backend.expires * 1000) if backend.expires else TEMPORARY_MS)
    try:
        return _store_reply(backend, *args, **kwargs)
    finally:
        reply_queue_ttl_ms.reset(token)


@functools.wraps(_maybe_throw)
def _maybe_throw_in_one_read(results: Any, callback: Any = None, propagate: bool = True) -> None:
    """Check a group for failures. While it waits for a chord, Celery would read each member in turn."""
    if callback is not None or not throw_if_any_failed(results, propagate=propagate):
        _maybe_throw(results, callback, propagate)


@functools.wraps(_maybe_declare)
def _declare_unless_cached(producer: Any, entity: Any, *args: Any, **kwargs: Any) -> Any:
    """Check kombu's cache of declarations first.

    For every message, kombu copies the queue and its exchange before it checks. That is a fifth of `delay`.
    """
    transport: Any = entity and getattr(producer.channel, "connection", None)  # None without an open channel
    if (
        getattr(transport, "driver_type", None) == "raftcoord"
        and entity.can_cache_declaration
        and hash(entity) in transport.client.declared_entities
    ):
        return False
    return _maybe_declare(producer, entity, *args, **kwargs)


def _sanitize_any_url(url: Any, mask: str = "**") -> Any:
    """Mask a URL's credentials. kombu's parser fails on several hosts, and shows `TOKEN@host`."""
    is_ours = isinstance(url, str) and url.startswith(SCHEME)
    return redact_url(url, mask) if is_ours else _sanitize_url(url, mask)


def _prepare_worker(sender: Any, **_: Any) -> None:
    from raftcoord.celery.worker import name_clients, prepare  # producers need not import Celery's worker

    name_clients(sender.hostname)
    prepare(sender.app)


def _prepare_pool_process(sender: str | None, **_: Any) -> None:
    from raftcoord.celery.worker import name_clients, offer_cluster_to_tasks

    if sender is not None:  # the node name, since Celery 5.7
        name_clients(sender)
    offer_cluster_to_tasks(current_app)  # a spawned process inherits nothing from `_prepare_worker`
    adopt_clock()


group.apply_async = _apply_group_in_pipeline
RPCBackend.store_result = _store_expiring_reply
ResultSet.maybe_throw = _maybe_throw_in_one_read
Producer.maybe_declare = _declare_unless_cached
kombu_url.sanitize_url = app_utils.sanitize_url = _sanitize_any_url
wrap(Task, "retry", retry_unfenced)
wrap(Control, "broadcast", broadcast)
signals.worker_init.connect(_prepare_worker)
signals.worker_process_init.connect(_prepare_pool_process)
signals.worker_ready.connect(mark_main_loop)
