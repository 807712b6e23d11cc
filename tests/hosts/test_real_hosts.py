"""One small application under each real application server and worker pool, while the leader is killed.

The application makes a call at import, and takes a lock and counts in each request. The table in
`docs/integrations/hosts.md` describes what these tests show.
"""

import contextlib
import json
import os
import signal
import socket
import subprocess
import sys
from collections.abc import Callable, Iterator
from concurrent.futures import ThreadPoolExecutor
from http.client import HTTPConnection
from pathlib import Path
from typing import Any

import pytest
from celery import Celery

import raftcoord.celery  # noqa: F401
from raftcoord import Admin, Client, LocalCluster, Lock, Variable
from raftcoord.client.session.dispatcher import CANCEL_GRACE_S
from raftcoord.sync.client import clients_in_use
from tests.support.waiting import eventually

pytestmark = pytest.mark.slow

ROOT = Path(__file__).parents[2]
BIN = Path(sys.executable).parent
CONCURRENCY = 6
ORDERS = 48
RESPONSE_WITHIN_S = 90
# How long a wait of 50 ms may take. It must end, rather than be fast: the lock is never released.
WAIT_S_MAX = CANCEL_GRACE_S + 4
SESSIONS_END_WITHIN_S = 3
UWSGI_END_CODE = 30  # the normal exit code of a uWSGI worker

GUNICORN = "gunicorn --bind fd://{fd} --workers 2"
UWSGI = "pyuwsgi --http-socket fd://{fd} --need-app --die-on-term"
UWSGI_WORKERS = f"{UWSGI} --master --processes 2"
UVICORN = "uvicorn --fd {fd} --workers 2"
CELERY = "celery --app tests.hosts.hosted_celery worker --without-mingle --without-gossip"
WORKER_CLASSES = {"sync": "-k sync", "gthread": "-k gthread --threads 3", "gevent": "-k gevent"}

# The command and the URL path for each host.
SERVERS = {
    **{
        f"gunicorn {name}{variant}": (
            f"{GUNICORN} {worker} {options} tests.hosts.hosted_shop:application",
            "/",
        )
        for name, worker in WORKER_CLASSES.items()
        for variant, options in {
            "": "",
            ", preloaded": "--preload",
            ", preloaded and recycled": "--preload --max-requests 8",
        }.items()
    },
    # Threads need no option since uWSGI 2.0.27, so only one row passes --enable-threads.
    "uwsgi alone": (f"{UWSGI} --module tests.hosts.hosted_shop", "/"),
    "uwsgi prefork": (f"{UWSGI_WORKERS} --module tests.hosts.hosted_shop", "/"),
    "uwsgi lazy-apps": (f"{UWSGI_WORKERS} --lazy-apps --module tests.hosts.hosted_shop", "/"),
    "uwsgi threads": (f"{UWSGI_WORKERS} --enable-threads --threads 3 --module tests.hosts.hosted_shop", "/"),
    "uvicorn, fastapi sync": (f"{UVICORN} tests.hosts.hosted_fastapi:application", "/sync"),
    "uvicorn, fastapi async": (f"{UVICORN} tests.hosts.hosted_fastapi:application", "/async"),
    "uvicorn, django async": (f"{UVICORN} tests.hosts.hosted_django:asgi", "/async"),
    "gunicorn gthread, django sync": (
        f"{GUNICORN} --threads 3 tests.hosts.hosted_django:application",
        "/sync",
    ),
    "gunicorn gthread, django async": (
        f"{GUNICORN} --threads 3 tests.hosts.hosted_django:application",
        "/async",
    ),
    "uwsgi threads, django async": (
        f"{UWSGI_WORKERS} --threads 3 --module tests.hosts.hosted_django",
        "/async",
    ),
}
POOLS = {
    "prefork": "--pool prefork --concurrency 2",
    "prefork, recycled": "--pool prefork --concurrency 2 --max-tasks-per-child 16",
    "spawn": "--pool prefork --concurrency 2 --pool-start-method spawn",
    "solo": "--pool solo",
    "threads": "--pool threads --concurrency 4",
    "gevent": "--pool gevent --concurrency 4",
}


def sessions(cluster: LocalCluster) -> int:
    return cluster.status(cluster.leader(), timeout=10)["sessions"]


def expiries(cluster: LocalCluster) -> int:
    """Return how often a leader has ended sessions that their clients did not close."""
    return sum(cluster.logs(index, 10**6).count("sessions_expiring") for index in range(cluster.replicas))


@contextlib.contextmanager
def hosting(command: str, cluster: LocalCluster, directory: Path, *descriptors: int) -> Iterator[None]:
    """Run a host during the block. Then stop it with SIGTERM, and check that it ends cleanly."""
    program, *arguments = command.split()
    if not (BIN / program).exists():
        assert program == "pyuwsgi"
        pytest.skip("needs uWSGI, which `make test-slow` builds if there is a C compiler")
    own_sessions = len(clients_in_use())
    assert eventually(lambda: sessions(cluster) == own_sessions)  # a failed test leaves sessions to expire
    log, expiries_before = directory / "log", expiries(cluster)
    with log.open("w") as output:
        host = subprocess.Popen(
            [BIN / program, *arguments],
            cwd=directory,
            env={**os.environ, "PYTHONPATH": str(ROOT), "HOME": str(directory)},
            stdin=subprocess.DEVNULL,
            stdout=output,
            stderr=output,
            pass_fds=descriptors,
            start_new_session=True,
        )
    try:
        yield
        host.terminate()
        is_uwsgi_master = "--master" in arguments
        assert host.wait(60) == (UWSGI_END_CODE if program == "pyuwsgi" and not is_uwsgi_master else 0)
        assert "Traceback" not in log.read_text()
        if is_uwsgi_master and "--lazy-apps" not in arguments:  # the master runs no exit handlers
            Admin(cluster.address, secret=cluster.secret).end_session(Variable("import session").get())
        assert eventually(lambda: sessions(cluster) == own_sessions, SESSIONS_END_WITHIN_S)
        assert expiries(cluster) == expiries_before
    finally:
        with contextlib.suppress(ProcessLookupError):
            os.killpg(host.pid, signal.SIGKILL)
        host.wait()
        print(log.read_text())


def check_orders(order: Callable[[], dict[str, Any]], cluster: LocalCluster) -> None:
    """Place concurrent orders, kill the leader in their midst, and check the responses."""
    with Lock("taken"), ThreadPoolExecutor(CONCURRENCY) as customers:
        pending = [customers.submit(order) for _ in range(ORDERS)]
        try:
            pending[ORDERS // 4].result()
            cluster.kill(cluster.leader())
            responses = [each.result() for each in pending]
        finally:
            customers.shutdown(wait=False, cancel_futures=True)
    assert sorted(response["number"] for response in responses) == list(range(1, ORDERS + 1))
    assert Variable("orders").get() == ORDERS
    assert Variable("imports").get() >= 1
    assert max(response["waited_s"] for response in responses) < WAIT_S_MAX
    users = {(response["session"], response["pid"]) for response in responses}
    assert len(users) == len(dict(users)), "two processes share a session"
    assert len(users) <= ORDERS // 4, "sessions are not reused"


@pytest.mark.parametrize("name", SERVERS)
def test_lock_loses_no_update_under_each_web_server_across_failover(
    name: str, raftcoord_env: Client, raftcoord_cluster: LocalCluster, tmp_path: Path
) -> None:
    command, path = SERVERS[name]

    def order() -> dict[str, Any]:
        with contextlib.closing(HTTPConnection("127.0.0.1", port, timeout=RESPONSE_WITHIN_S)) as connection:
            connection.request("GET", path)
            response = connection.getresponse()
            assert response.status == 200
            return json.load(response)

    with socket.create_server(("127.0.0.1", 0)) as listener:
        port, descriptor = listener.getsockname()[1], listener.fileno()
        with hosting(command.format(fd=descriptor), raftcoord_cluster, tmp_path, descriptor):
            listener.close()  # so that requests fail at once if the host does
            check_orders(order, raftcoord_cluster)


@pytest.mark.parametrize("name", POOLS)
def test_lock_loses_no_update_under_each_celery_pool_across_failover(
    name: str, raftcoord_env: Client, raftcoord_cluster: LocalCluster, tmp_path: Path
) -> None:
    url = f"raftcoord://{raftcoord_env.address}/{raftcoord_env.namespace}"
    app = Celery("shop", broker=url, backend="raftcoord://", set_as_current=False)
    with app, contextlib.closing(app.backend.client) as publisher:
        publisher.connect()
        with hosting(f"{CELERY} {POOLS[name]}", raftcoord_cluster, tmp_path):
            check_orders(lambda: app.send_task("order").get(timeout=RESPONSE_WITHIN_S), raftcoord_cluster)
