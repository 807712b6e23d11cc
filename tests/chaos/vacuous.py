"""Tests that would pass without testing anything. They are run by `test_vacuous_runs.py`."""

import asyncio
import contextlib
import functools
import importlib
import socket
import threading
from collections.abc import Iterator
from pathlib import Path
from typing import Any
from unittest import mock

import pytest

from raftcoord import Queue, Variable, aio

pytestmark = pytest.mark.raftcoord_seeds(0)


def count() -> None:
    Variable("n").add()


def call_webhook() -> None:
    with contextlib.suppress(BaseException):
        socket.socket()


def test_worker_catches_refusal(raftcoord_chaos: Any) -> None:
    def worker() -> None:
        while True:
            call_webhook()

    raftcoord_chaos.run(worker)


def test_idle_worker_catches_refusal(raftcoord_chaos: Any) -> None:
    raftcoord_chaos.run(call_webhook)


def test_every_job_catches_refusal(raftcoord_chaos: Any) -> None:
    def worker() -> None:
        with contextlib.suppress(Exception), Queue("jobs").claim():
            socket.socket()

    Queue("jobs").put("order")
    raftcoord_chaos.run(worker, kinds=())


def best_effort() -> None:
    call_webhook()
    count()


def test_missing_chaos_run_warns(raftcoord_chaos: Any) -> None:
    count()


def generator() -> Iterator[None]:
    count()
    yield


def consumer() -> None:
    Queue("typo").get()


def failing_jobs() -> None:
    for claim in Queue("jobs", deliveries_max=1, dead_letter=False).claims():
        with contextlib.suppress(Exception), claim:
            claim.value.misspelled()


def crash_loop() -> None:
    Variable("starts").add()
    Variable("text").add()


def dying_thread() -> None:
    threading.Thread(target=lambda: 1 / 0).start()
    count()


async def dying_task() -> None:
    async def check() -> None:
        raise KeyError

    task = asyncio.create_task(check())
    await aio.Variable("n").add()
    assert task.done()


def probing() -> None:
    importlib.import_module("probing")
    count()


def test_vacuous_workers_and_conditions_warn(
    raftcoord_chaos: Any, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    (tmp_path / "probing.py").write_text("import socket\ntry: socket.socket()\nexcept Exception: pass")
    monkeypatch.syspath_prepend(tmp_path)
    monkeypatch.setattr(threading, "excepthook", lambda arguments: None)
    Queue("jobs").put("order")
    Variable("text").set("not a number")
    raftcoord_chaos.cause("kill", after="never matches")
    run = functools.partial(raftcoord_chaos.run, kinds=["partition"])  # which the search does not inject
    call_webhook()
    run(best_effort)
    Variable("n").delete()
    run(count, consumer, until=lambda: Variable("n").get(default=0))
    run(count, until=lambda: not Queue("typo").unfinished())
    run(failing_jobs, until=lambda: not Queue("jobs").unfinished())
    run(crash_loop, until=lambda: Variable("starts").get(default=0) > 1)
    run(lambda: mock.Mock().put(1))
    for worker in (generator, dying_thread, dying_task, probing):
        run(worker)


def test_sound_run_does_not_warn(raftcoord_chaos: Any) -> None:
    async def is_counted() -> bool:
        return bool(await asyncio.to_thread(Variable("n").get, default=0))

    raftcoord_chaos.run(count, until=is_counted, kinds=["kill"])
    assert Variable("n").get(default=0)
