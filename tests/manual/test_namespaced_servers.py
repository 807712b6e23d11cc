"""The integration guides' examples run under their real servers, and keep all objects in one namespace."""

import contextlib
import json
import os
import re
import signal
import subprocess
import sys
import urllib.error
import urllib.request
import uuid
from pathlib import Path

import pytest

from raftcoord import Client, Queue, Variable
from raftcoord.local.ports import ReservedPort
from tests.manual.pages import blocks_of
from tests.support.waiting import eventually

pytestmark = pytest.mark.slow

GUIDES = Path(__file__).resolve().parents[2] / "docs/integrations"
MANUAL_ADDRESS = "127.0.0.1:7400,127.0.0.1:7401,127.0.0.1:7402"
BLOCKING_ENDPOINT = """
import raftcoord

@app.post("/blocking")
def blocking() -> str:
    try:
        return str(raftcoord.Lock("report").client.namespace)
    except RuntimeError as error:
        return str(error)
"""


@pytest.fixture
def namespace(address):
    """A new namespace. Fails if the test creates an object outside it."""
    namespace = f"guide-{uuid.uuid4().hex[:8]}"
    with Client(address, namespace=False, set_as_default=False) as store:
        before = {info.name for info in store.names()}
        yield namespace
        created = {info.name for info in store.names()} - before
    assert {name[0] for name in created} == {namespace}


@pytest.fixture
def store(address, namespace):
    with Client(address, namespace=namespace, set_as_default=False) as client:
        yield client


@pytest.fixture
def start(address, namespace, environment, tmp_path):
    """Start Python with the cluster and the namespace in its environment."""
    with contextlib.ExitStack() as cleanup:

        def start_python(*arguments, **variables):
            env = {**environment, "RAFTCOORD_ADDRESS": address, "RAFTCOORD_NAMESPACE": namespace, **variables}
            options = {"cwd": tmp_path, "env": env, "stdout": subprocess.PIPE, "text": True}
            process = subprocess.Popen([sys.executable, *arguments], start_new_session=True, **options)
            cleanup.enter_context(process)
            cleanup.callback(kill_group, process.pid)
            return process

        yield start_python


@pytest.fixture
def port():
    with contextlib.closing(ReservedPort()) as reserved:
        yield reserved.port


def kill_group(pid):
    with contextlib.suppress(ProcessLookupError, PermissionError):
        os.killpg(pid, signal.SIGKILL)


def example(guide, title):
    blocks = blocks_of((GUIDES / guide).read_text("utf-8"))
    return next(block.text for block in blocks if block.title == title)


def fetch(port, path, body=None):
    """Return a response's status and text, once the server listens. A body makes the request a POST."""

    def attempt():
        data = None if body is None else json.dumps(body).encode()
        headers = {"Content-Type": "application/json"}
        try:
            response = urllib.request.urlopen(urllib.request.Request(url, data, headers), timeout=120)
        except urllib.error.HTTPError as error:
            response = error
        except urllib.error.URLError:
            return False
        with response:
            responses.append((response.status, response.read().decode()))
        return True

    url, responses = f"http://127.0.0.1:{port}{path}", []
    assert eventually(attempt, 120)
    return responses[0]


@pytest.mark.parametrize("source", ["environment", "argument"])
def test_fastapi_under_uvicorn(start, port, namespace, store, tmp_path, source):
    service, variables = example("fastapi.md", "service.py") + BLOCKING_ENDPOINT, {}
    if source == "argument":
        service = service.replace("aio.Client(", f"aio.Client(namespace={namespace!r}, ")
        variables = {"RAFTCOORD_NAMESPACE": ""}
    (tmp_path / "service.py").write_text(service)
    start("-m", "uvicorn", "service:app", "--workers=2", f"--port={port}", **variables)
    assert fetch(port, "/mails", {"to": "anna"})[0] == 200
    assert [fetch(port, "/search?user=anna")[0] for _ in range(4)] == [200, 200, 200, 429]
    assert fetch(port, "/report", {}) == (200, '"the report"')
    assert Queue("mails", client=store).qsize() == 1
    expected = f"an open aio.Client has the namespace {namespace!r}" if variables else f'"{namespace}"'
    assert expected in fetch(port, "/blocking", {})[1]


def test_django_under_gunicorn(start, port, store, tmp_path):
    assert start("-m", "django", "startproject", "shop", ".").wait() == 0
    (tmp_path / "shop/urls.py").write_text(example("django.md", "shop/urls.py"))
    start("-m", "gunicorn", "shop.wsgi", "--workers=2", f"--bind=127.0.0.1:{port}", HOME=str(tmp_path))
    assert [fetch(port, "/search?user=anna")[0] for _ in range(4)] == [200, 200, 200, 429]
    assert fetch(port, "/order?user=anna") == (200, "ordered")
    assert Queue("mails", client=store).qsize() == 1


@pytest.mark.parametrize("source", ["environment", "argument"])
def test_multiprocessing_pool(start, namespace, store, tmp_path, source):
    program, variables = example("multiprocessing.md", "workers.py"), {}
    if source == "argument":
        program = program.replace("Client()", f"Client(namespace={namespace!r})")
        variables = {"RAFTCOORD_NAMESPACE": ""}
    (tmp_path / "workers.py").write_text(program)
    assert start("workers.py", **variables).communicate()[0] == "[1, 2, 3, 4]\n"
    assert Variable("pool jobs done", store).get() == 4


def test_dask_with_a_scheduler_and_a_worker(start, port, address, namespace, store):
    scheduler = f"tcp://127.0.0.1:{port}"
    guide = (GUIDES / "dask.md").read_text("utf-8")
    program = re.search(r"```python\n(from distributed import Client\n.*?)```", guide, re.DOTALL)[1]
    program = program.replace("tcp://scheduler:8786", scheduler).replace("host1:7400,host2:7400", address)
    local = "--host=127.0.0.1", "--no-dashboard", "--dashboard-address=127.0.0.1:0"
    start("-m", "dask", "scheduler", f"--port={port}", *local)
    start("-m", "dask", "worker", scheduler, *local)
    assert start("-c", program.replace("squares", namespace)).communicate()[0] == "285\n"
    assert Variable("sum", store).get()[0] == 285


def test_celery_worker(start, address, namespace, store, tmp_path):
    tasks = example("celery.md", "tasks.py").replace(MANUAL_ADDRESS, f"{address}/{namespace}")
    locked = "with raftcoord.Lock('sums'):\n        return raftcoord.Variable('sum').add(x + y)"
    (tmp_path / "tasks.py").write_text(tasks.replace("return x + y", locked))
    start("-m", "celery", "-A", "tasks", "worker", "--concurrency=2", C_FORCE_ROOT="1")
    publisher = start("-c", "from tasks import add; print(add.delay(1, 2).get(timeout=120))")
    assert publisher.communicate()[0] == "3\n"
    assert Variable("sum", store).get() == 3
