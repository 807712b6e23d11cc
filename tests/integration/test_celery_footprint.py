"""A Celery worker gets only the replacements that its broker and backends need. No worker here connects."""

import json
import os
import subprocess
import sys
from pathlib import Path

import pytest

pytestmark = pytest.mark.slow

ALWAYS = {
    "AsynPool._on_hard_timeout",
    "Control.broadcast",
    "Mingle.compatible_transports",
    "Pool.WorkerProcess",
    "RPCBackend.store_result",
    "Task.retry",
    "TimeoutHandler.on_hard_timeout",
    "TimeoutHandler.on_soft_timeout",
    "WorkController._process_task",
    "WorkController._process_task_sem",
    "celery.app.utils.sanitize_url",
    "celery.concurrency.prefork.process_destructor",
    "celery.concurrency.thread.apply_target",
    "group.apply_async",
    "kombu.utils.url.sanitize_url",
}
EITHER = ALWAYS | {
    "Request.on_failure",
    "Request.on_timeout",
    "Request.terminate",
    "celery.worker.control._revoke",
}
BROKER = EITHER | {
    "Connection.info",
    "Mingle.send_hello",
    "Node.dispatch",
    "Node.reply",
    "RPCBackend.get_state",
    "RPCBackend.mark_as_failure",
    "RPCBackend.mark_as_retry",
    "RPCBackend.mark_as_revoked",
    "Request.maybe_expire",
}
BACKEND = EITHER | {"ResultSet.maybe_throw", "Request._success_was_stored"}

OURS = "app.conf.broker_url = URL"
LATE = "signals.{}.connect(lambda **_: app.conf.update({}=URL), weak=False)"
CASES = {
    "neither": ("", ALWAYS),
    "broker": (OURS, BROKER),
    "backend": ("app.conf.result_backend = URL", BACKEND),
    "both": (f"{OURS}; app.conf.result_backend = URL", BROKER | BACKEND),
    "rpc": (f"{OURS}; app.conf.result_backend = 'rpc://'", BROKER),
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
    "broker set after setup": (LATE.format("celeryd_after_setup", "broker_url"), BROKER),
    "backend set after an embedded worker exists": (
        "app.WorkController(); app.conf.result_backend = URL",
        BACKEND,
    ),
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
