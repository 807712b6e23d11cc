"""The Django guide's views return 503 in bounded time, even if the outage starts during a request."""

import subprocess
import sys
from collections.abc import Mapping
from pathlib import Path

import pytest

from tests.manual.pages import blocks_of

pytestmark = pytest.mark.slow

GUIDE = Path(__file__).resolve().parents[2] / "docs/integrations/django.md"
DRIVER = """
import os
from concurrent.futures import ThreadPoolExecutor

import django
from django.conf import settings
from django.test import Client

from raftcoord import LocalCluster, get_client

db = {"ENGINE": "django.db.backends.sqlite3", "NAME": ":memory:"}
settings.configure(
    ROOT_URLCONF="urls", ALLOWED_HOSTS=["*"], MIDDLEWARE=["middleware.Unavailable"], DATABASES={"default": db}
)
django.setup()
with LocalCluster(1) as cluster, ThreadPoolExecutor() as pool:
    os.environ["RAFTCOORD_ADDRESS"] = cluster.address
    import urls

    def queue_in_outage(name, queue=urls.Queue):
        global search
        cluster.kill(0)
        search = pool.submit(Client(raise_request_exception=False).get, "/search?user=anna")
        return queue(name)

    urls.Queue = queue_in_outage
    assert Client().get("/search?user=anna").status_code == 200
    order = Client().get("/order?user=anna")
    print(order.status_code, search.result().status_code, get_client().aio._timeout_s)
"""


def test_outage_after_the_commit_returns_503(environment: Mapping[str, str], tmp_path: Path) -> None:
    pytest.importorskip("django", reason="django is not installed")
    for block in blocks_of(GUIDE.read_text("utf-8")):
        if block.title:
            (tmp_path / Path(block.title).name).write_text(block.text, "utf-8")
    command = [sys.executable, "-c", DRIVER]
    done = subprocess.run(command, cwd=tmp_path, env=environment, capture_output=True, text=True, timeout=300)
    assert done.stdout == "503 503 5.0\n", done.stderr
