"""A Celery worker gets only the replacements that its broker and backends need. No worker here connects."""

import json
import os
import subprocess
import sys
from pathlib import Path

import celery
import pytest

pytestmark = pytest.mark.slow

ALWAYS = {
    "Control.broadcast",
    "RPCBackend.store_result",
    "Task.retry",
    "celery.app.utils.sanitize_url",
    "celery.concurrency.prefork.process_destructor",
    "group.apply_async",
    "kombu.utils.url.sanitize_url",
}
EITHER = ALWAYS | {
    "AsynPool._on_hard_timeout",
    "Pool.WorkerProcess",
    "Request.on_failure",
    "Request.on_timeout",
    "TimeoutHandler.on_hard_timeout",
    "TimeoutHandler.on_soft_timeout",
}
BROKER = EITHER | {
    "Connection.info",
    "Mingle.compatible_transports",
    "Mingle.send_hello",
    "Node.dispatch",
    "Node.reply",
    "Request.maybe_expire",
    "WorkController._process_task",
    "WorkController._process_task_sem",
    "celery.concurrency.thread.apply_target",
}
REVOKE = {"Request.terminate", "celery.worker.control._revoke"}
BACKEND = EITHER | REVOKE | {"ResultSet.maybe_throw"}
if celery.version_info >= (5, 7):
    BACKEND.add("Request._success_was_stored")
RPC = REVOKE | {
    f"RPCBackend.{name}" for name in ("get_state", "mark_as_failure", "mark_as_retry", "mark_as_revoked")
}

OURS = "app.conf.broker_url = URL"
LATE = "signals.{}.connect(lambda **_: app.conf.update({}=URL), weak=False)"
CASES = {
    "neither": ("", ALWAYS),
    "broker": (OURS, BROKER),
    "backend": ("app.conf.result_backend = URL", BACKEND),
    "both": (f"{OURS}; app.conf.result_backend = URL", BROKER | BACKEND),
    "rpc": (f"{OURS}; app.conf.result_backend = 'rpc://'", BROKER | RPC),
    "rpc on another broker": ("app.conf.result_backend = 'rpc://'", ALWAYS),
    "environment or --broker": ("import os; os.environ['CELERY_BROKER_URL'] = URL", BROKER),
    "failover list": ("app.conf.broker_url = ['memory://', URL]", BROKER),
    "read URL": ("app.conf.broker_read_url = URL", BROKER),
    "write URL": ("app.conf.broker_write_url = URL", BROKER),
    "task backend": ("\n@app.task(name='t', backend=Celery(backend=URL).backend)\ndef t(): pass", BACKEND),
    "second app": ("Celery(broker=URL, backend=URL)", ALWAYS),
    "second worker": (f"Celery(broker='memory://').WorkController(); {OURS}", BROKER),
    "embedded worker": (
        "app.conf.result_backend = URL; from celery.worker import WorkController as Worker",
        BACKEND,
    ),
    "broker set by a signal handler": (LATE.format("worker_init", "broker_url"), BROKER),
    "backend set by a signal handler": (LATE.format("celeryd_after_setup", "result_backend"), BACKEND),
}


@pytest.mark.parametrize(("setup", "expected"), CASES.values(), ids=CASES)
def test_celery_worker_gets_only_needed_replacements(setup, expected):
    code = (
        f"URL = 'raftcoord://a.invalid'; app = Celery(broker='memory://', backend='cache+memory://'); {setup}"
    )
    run = subprocess.run(
        [sys.executable, "-m", "tests.support.celery_footprint", code],
        cwd=Path(__file__).parents[2],
        env={**os.environ, "C_FORCE_ROOT": "1"},
        capture_output=True,
        text=True,
        check=False,
    )
    assert "Traceback" not in run.stderr
    assert "library_changed" not in run.stderr
    assert set(json.loads(run.stdout)) == expected
