"""Decides which of Celery's calls wait for the end of an outage.

If a task's retry, callback or result raises, Celery fails the task and acknowledges its message. The worker's
session may have survived the outage, so nothing would redeliver the task.

Invariants:
  1. A call that an accepted task makes to its own broker or backend never fails because of an outage.
  2. Only that call is retried, never the task, errback or signal handler that made it.
  3. Other callers get an error after their timeout, and so does a task that calls another cluster or
     namespace. The main loop leaves its writes to a job.
  4. Nor do Celery's own calls for a task fail because the task has lost a fenced lock and not released it.
"""

import contextlib
import functools
import sys
import traceback
from collections.abc import Callable
from typing import Any, Final, TypeVar

from raftcoord import Client
from raftcoord.brokers.clients import SCHEME, BrokerConfig, client_for_config, parse_url
from raftcoord.brokers.outages import OUTAGES, keep_trying
from raftcoord.celery import quota, time_limits
from raftcoord.celery.background import task_states
from raftcoord.celery.settings import NAMESPACE, connection_config
from raftcoord.client.fencing import context as fencing
from raftcoord.protocol.errors import AccessDenied, AuthenticationFailed, LimitReached

_RESOLVABLE: Final = (AccessDenied, AuthenticationFailed, LimitReached)  # by an operator
_APPLICATION_HOOKS: Final = ("on_success", "on_failure", "on_retry", "after_return", "replace")
_APPS_CACHED_MAX: Final = 16

_T = TypeVar("_T")


def outlast(client: Client, call: Callable[[], _T]) -> _T:
    """Make a call with `client`. If an accepted task depends on it, retry for as long as an outage lasts."""
    return _call_for_task(lambda: keep_trying(call)) if is_needed_by_task(client) else call()


def outlast_for_state(call: Callable[[], _T], client: Client | None = None) -> _T:
    """Like `outlast`, for a task's state. A job also waits for an operator: it has no caller to raise to.

    Args:
        client: the backend's client, unless the state is known to belong to one of this worker's tasks.
    """
    if not (quota.is_in_task() if client is None else is_needed_by_task(client)):
        return call()
    errors = OUTAGES + _RESOLVABLE if task_states.is_current_thread else OUTAGES
    return _call_for_task(lambda: keep_trying(call, errors))


def _call_for_task(call: Callable[[], _T]) -> _T:
    if fencing.in_force and time_limits.is_own_call() and not _is_in_application_hook():
        with fencing.suspended():  # invariant 4
            return time_limits.exempt(call)
    return time_limits.exempt(call)


def _is_in_application_hook() -> bool:
    """Return whether the application, and not Celery, has asked for a call around a task's function."""
    return any(
        frame.f_code.co_name in _APPLICATION_HOOKS or frame.f_code.co_qualname == "Signal.send"
        for frame, _ in traceback.walk_stack(sys._getframe())
    )


def is_needed_by_task(client: Client) -> bool:
    """Return whether the caller is an accepted task, and `client` connects to its own broker or backend."""
    task = quota.accepted_task()
    backend = quota.finishing_backend() if task is None else task.backend
    if backend is None:
        return quota.is_in_task()
    app = backend.app if task is None else task.app
    backends = (getattr(each, "_config", None) for each in (backend, app.backend))  # a task may have its own
    configs = (*broker_configs(app), *backends)
    return any(isinstance(config, BrokerConfig) and _connects_to(client, config) for config in configs)


@functools.lru_cache(_APPS_CACHED_MAX)
def broker_configs(app: Any) -> list[BrokerConfig]:
    """Return the raftcoord brokers of an app, including its failover URLs."""
    configs = []
    for connection in (app.connection_for_write(), app.connection_for_read()):  # these do not connect
        if connection.get_transport_cls().driver_type == "raftcoord":
            configs.append(connection_config(connection))
        configs += [parse_url(url, NAMESPACE) for url in connection.alt if url.startswith(SCHEME)]
    return configs


def _connects_to(client: Client, config: BrokerConfig) -> bool:
    with contextlib.suppress(ConnectionError):  # the URL has no host, and there is no default
        own = client_for_config(config)
        return own.namespace == client.namespace and not set(own.addresses or ()).isdisjoint(
            client.addresses or ()
        )
    return False
