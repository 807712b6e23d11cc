"""Adapts the Celery worker, as far as its broker and its result backends require."""

from __future__ import annotations

import functools
import itertools
import socket
from collections.abc import Callable, Iterator
from typing import Any, Final

from celery import bootsteps, signals
from celery.backends.rpc import RPCBackend
from celery.concurrency import prefork
from celery.utils.log import get_logger
from celery.worker import control
from celery.worker.consumer.connection import Connection
from celery.worker.consumer.mingle import Mingle
from celery.worker.request import Request
from kombu.serialization import prepare_accept_content

from raftcoord import ValueTooLarge, aio
from raftcoord.brokers.clients import SCHEME, BrokerConfig, client_for_config, raise_outages_as, redact_url
from raftcoord.celery import events, main_loop, task_start, time_limits
from raftcoord.celery.backend import Backend
from raftcoord.celery.background import task_states
from raftcoord.celery.messages import decode_message, is_task
from raftcoord.celery.outages import broker_configs
from raftcoord.celery.patching import wrap
from raftcoord.celery.revoking import expire_unless_notice
from raftcoord.celery.routing import Target, queue_handle
from raftcoord.celery.settings import connection_config
from raftcoord.celery.transport import Transport
from raftcoord.client import default_name
from raftcoord.client.client import registry as aio_registry
from raftcoord.objects.client.sync_shared_client import new_shared_client
from raftcoord.sync.client import registry
from raftcoord.sync.exits import run_handlers

logger = get_logger(__name__)

_send_hello: Final = Mingle.send_hello
_connection_info: Final = Connection.info

SHUTDOWN_WAIT_S: Final = 5.0  # for task states that are not stored yet
LISTED_MAX: Final = 1000  # delayed tasks per reply
LISTED_BYTES_MAX: Final = 256 * 1024  # the reply is itself a message of limited size
_ETA_PRIORITY: Final = 6  # the priority that Celery's own timer gives ETA tasks

_aio_clients: Final[dict[BrokerConfig, aio.Client]] = {}


def prepare(app: Any) -> None:
    """Prepare this process's worker. Its tasks may use raftcoord objects with any broker and backend."""
    events.worker_exchanges.add(app.conf.event_exchange)
    wrap(prefork, "process_destructor", _end_pool_process)
    signals.worker_shutdown.connect(_wait_for_task_states)
    app.steps["worker"].add(_Adapt)
    offer_cluster_to_tasks(app)


class _Adapt(bootsteps.Step):
    """Patches the worker after the application's signal handlers, which may still configure the app."""

    def __init__(self, worker: Any, **_: Any) -> None:
        if _has_our_broker(worker.app):  # the other steps are about to read what this changes
            task_start.install()
            # Enable mingle: a new worker must learn the revoked ids, because it may receive a delayed task.
            Mingle.compatible_transports = {*Mingle.compatible_transports, Transport.driver_type}
        if hasattr(worker, "emit_banner"):
            signals.celeryd_after_setup.connect(_adapt)
        else:  # an embedded `WorkController` does not send that signal
            _adapt(worker)


def _has_our_broker(app: Any) -> bool:
    return bool(broker_configs.__wrapped__(app))  # not cached, because the settings may still change


def _adapt(instance: Any, **_: Any) -> None:
    app = instance.app
    if has_our_broker := _has_our_broker(app):
        Connection.info = _redacted_connection_info
        wrap(Request, "maybe_expire", expire_unless_notice)
        Mingle.send_hello = _send_hello_that_fits
        control.inspect_command(name="scheduled", alias="dump_schedule")(_scheduled)
        main_loop.install_for_broker()
        time_limits.install()
    for owner in (app, *app.tasks.values()):  # a task may have its own backend
        try:
            kind = owner.backend.__class__
        except Exception:  # a custom property may work only while its task runs
            kind = Backend
        if issubclass(kind, Backend):
            main_loop.install_for_backend()
            time_limits.install()
        elif has_our_broker and issubclass(kind, RPCBackend):
            main_loop.install_for_rpc()


def name_clients(node_name: str) -> None:
    """Name this process's clients after the worker: `w1@host:pid-id` for the node `w1@host`."""
    default_name.set_worker(node_name.removesuffix(f"@{socket.gethostname()}"))


def offer_cluster_to_tasks(app: Any) -> None:
    """Let objects in tasks use the broker's cluster, outside its namespace, if they find no other."""
    with app.connection_for_write() as connection:  # does not connect
        if not issubclass(connection.get_transport_cls(), Transport):
            return
        config = connection_config(connection)._replace(namespace=None)
    registry.fallback = functools.partial(client_for_config, config)
    aio_registry.fallback = functools.partial(_aio_client_for_config, config)


def _aio_client_for_config(config: BrokerConfig) -> aio.Client:
    """Return this process's asyncio client for `config`, which serves the event loops of all tasks."""
    client = _aio_clients.get(config)
    if client is None or client.closed:
        addresses = client_for_config(config).addresses
        assert addresses is not None
        client = _aio_clients[config] = new_shared_client(
            addresses, None, token=config.token, session_ttl=config.session_ttl, timeout=config.timeout
        )
    return client


def _wait_for_task_states(**_: Any) -> None:
    task_states.wait(SHUTDOWN_WAIT_S)


def _end_pool_process(end: Callable[..., Any], pid: int, exitcode: int) -> None:
    """Close a pool process's clients after the application's shutdown handlers. The pool skips `atexit`."""
    try:
        end(pid, exitcode)
    finally:
        run_handlers()


def _redacted_connection_info(step: Any, consumer: Any) -> Any:
    """Return the broker section of `inspect stats`. kombu's `hostname` is our whole URL, with the token."""
    info = _connection_info(step, consumer)
    if consumer.connection and isinstance(consumer.connection.transport, Transport):
        broker = info["broker"]
        if (broker["hostname"] or "").startswith(SCHEME):
            broker["hostname"] = redact_url(broker["hostname"])
        # Before 5.7, Celery does not mask the failover URLs.
        broker["alternates"] = [
            redact_url(url) if url.startswith(SCHEME) else url for url in broker["alternates"]
        ]
        broker["userid"] = broker["userid"] and "**"
    return info


def _send_hello_that_fits(step: Any, consumer: Any) -> Any:
    """Exchange revoked ids with other workers. If ours do not fit in a message, only ask for theirs."""
    try:
        return _send_hello(step, consumer)
    except ValueTooLarge as error:
        logger.warning("mingle: Cannot send this worker's revoked task ids to the other workers: %s", error)
    inspect = consumer.app.control.inspect(timeout=1.0, connection=consumer.connection)
    return inspect.hello(consumer.hostname) or {}


def _scheduled(state: Any, **options: Any) -> list[dict[str, Any]]:
    """List of currently scheduled ETA/countdown tasks."""
    tasks: list[dict[str, Any]] = control.scheduled(state, **options)
    if isinstance(state.consumer.connection.transport, Transport):
        with raise_outages_as():
            tasks += itertools.islice(_iter_delayed_tasks(state.consumer), LISTED_MAX)
    return tasks


def _iter_delayed_tasks(consumer: Any) -> Iterator[dict[str, Any]]:
    """Yield the delayed tasks in the worker's queues, up to `LISTED_BYTES_MAX` in total."""
    client, channel = consumer.connection.transport.raftcoord, consumer.connection.default_channel
    accepted = prepare_accept_content(consumer.app.conf.accept_content)  # never decode other content types
    bytes_left = LISTED_BYTES_MAX
    for name in consumer.app.amqp.queues.consume_from:
        for item in queue_handle(client, Target(name)).items(delayed=True):
            try:
                payload = decode_message(item.value)
            except ValueError:
                continue
            if not is_task(payload) or payload["headers"]["task"] not in consumer.app.tasks:
                continue
            bytes_left -= sum(map(len, item.value))
            if bytes_left < 0:
                return
            payload["properties"]["delivery_tag"] = None
            message = channel.Message(payload, channel=channel, accept=accepted)
            request = Request(message, app=consumer.app, hostname=consumer.hostname)
            eta = request.eta and request.eta.isoformat()
            yield {"eta": eta, "priority": _ETA_PRIORITY, "request": request.info()}
