"""A changed internal name of a library causes a warning, and the application's log records stay intact."""

import importlib
import inspect
import logging
import multiprocessing
import queue
import sys
import threading
from types import SimpleNamespace
from unittest.mock import Mock

import pytest
from celery import Celery

from raftcoord.brokers import internals
from raftcoord.celery import main_loop, task_start, time_limits
from raftcoord.celery.backend import Backend
from raftcoord.celery.patching import wrap
from raftcoord.client.current import spawn
from raftcoord.client.process import green, logs
from raftcoord.dramatiq import Broker
from raftcoord.sync import interrupt_safe_exit, loop_thread


@pytest.fixture(autouse=True)
def _forget_warnings(monkeypatch):
    monkeypatch.setattr(logs, "_warned", set())


@pytest.fixture
def start(monkeypatch):
    """A function that runs the startup checks, without patching this process."""
    pool = importlib.import_module("celery.concurrency.gevent")
    monkeypatch.setattr(pool, "apply_timeout", pool.apply_timeout)
    monkeypatch.setattr(task_start, "Channel", SimpleNamespace())
    monkeypatch.setattr(main_loop.signals.task_received, "connect", id)
    for module in (main_loop, task_start, time_limits):
        monkeypatch.setattr(module, "wrap", lambda *_: None)

    def start():
        internals.check_names.cache_clear()
        time_limits.install.__wrapped__()
        task_start.install()
        main_loop.install_for_backend()
        Broker("raftcoord://a.invalid", middleware=[])
        Backend(Celery(set_as_current=False), "raftcoord://a.invalid")

    return start


@pytest.mark.parametrize(
    ("module", "name"),
    [
        ("celery.app.trace", "trace_task"),
        ("celery.app.trace", "time_start"),
        ("celery.app.trace", "state"),
        ("celery.app.trace", "on_error"),
        ("celery.backends.base", "_store_result"),
        ("celery.worker.components", "_quick_release"),
        ("celery.worker.request", "_context"),
        ("celery.result", "_maybe_set_cache"),
        ("celery.backends.asynchronous", "_wait_for_pending"),
        ("billiard.pool", "_ctx"),
        ("billiard.pool", "_time_accepted"),
        ("gevent.timeout", "_on_expiration"),
        ("dramatiq.results.backend", "_store"),
        ("dramatiq.middleware.time_limit", "after_process_message"),
    ],
)
def test_renamed_internal_is_reported_at_startup(start, monkeypatch, caplog, module, name):
    start()
    assert not caplog.records
    code = compile(inspect.getsource(sys.modules[module]).replace(name, "renamed"), module, "exec")
    monkeypatch.setattr(sys.modules[module], "__loader__", SimpleNamespace(get_code=lambda _: code))
    start()
    assert f"library_changed name='{module}:" in caplog.text
    assert f"{name}' text=" in caplog.text


def test_wrapped_function_or_frozen_module_is_not_reported(start, monkeypatch, caplog):
    monkeypatch.setattr("celery.app.trace.build_tracer", lambda: None)
    monkeypatch.setattr("billiard.pool.__loader__", SimpleNamespace(get_code=lambda _: None))
    start()
    assert not caplog.records


def test_missing_function_or_module_is_reported(caplog):
    wrap(type("Request", (), {}), "_gone", print)
    internals.check_names("effect", "celery.gone Pool")
    assert [record.args[0] for record in caplog.records] == ["Request._gone", "celery.gone"]


@pytest.mark.parametrize("opcodes", [("CALL",), ("LOAD_ATTR",), ("",)])
def test_changed_opcodes_are_reported(monkeypatch, caplog, opcodes):
    for _ in range(100):  # until the interpreter has specialized the bytecode
        interrupt_safe_exit._check_opcodes()
    assert not caplog.records
    monkeypatch.setattr(interrupt_safe_exit, "_ATTRIBUTE_OPCODES", opcodes)
    interrupt_safe_exit._check_opcodes()
    assert "library_changed" in caplog.text


def test_missing_process_configuration_is_reported_once(monkeypatch, caplog):
    monkeypatch.delattr(multiprocessing.current_process(), "_config")
    for kind in ("sync", "aio"):
        spawn.share_with_workers(kind, lambda: None)
    assert [record.args[0] for record in caplog.records] == ["multiprocessing:_config"]


def test_missing_thread_pool_lock_is_reported_under_gevent(monkeypatch, caplog):
    monkeypatch.setattr(loop_thread, "green", Mock(green))
    monkeypatch.setitem(sys.modules, "concurrent.futures.thread", SimpleNamespace())
    loop_thread._adapt_to_green_threads(Mock(), Mock())
    assert "_global_shutdown_lock" in caplog.text


def test_asyncio_records_change_only_on_the_loop_thread(monkeypatch):
    logger, handled = logging.getLogger("asyncio"), queue.SimpleQueue()
    monkeypatch.setattr(
        logger, "callHandlers", lambda one: handled.put((one.args, threading.current_thread().name))
    )
    error = ValueError("a\nb")
    logger.error("%s %s", error, "a\nb")
    assert handled.get_nowait()[0] == (error, "a\nb")
    loop_thread.loop_thread().loop.call_soon_threadsafe(logger.error, "%s", "a\nb")
    assert handled.get(timeout=10) == ((logs.escape_controls("a\nb"),), "raftcoord-logs")
