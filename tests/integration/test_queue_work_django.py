"""`Queue.work` replaces a dropped Django connection, and leaves its caller's transaction alone."""

import subprocess
import sys

import pytest

from raftcoord import LocalCluster

pytestmark = pytest.mark.slow

HEAD = """
import asyncio, logging, sys, threading
import django
from asgiref.sync import sync_to_async
from django.conf import settings
from django.db import connection, transaction
from raftcoord import Client, Queue, aio

def execute(sql):
    with connection.cursor() as cursor:
        return cursor.execute(sql).fetchall()

def insert(claim):
    execute(f"INSERT INTO done VALUES ({claim.value})")

def insert_and_drop(claim):
    insert(claim)
    connection.connection.close()  # stands for a restart of the database server

logging.disable()
client = Client(sys.argv[1])
jobs = Queue(sys.argv[2], deliveries_max=50, dead_letter=sys.argv[2] + "-failed", retry_delay=0)
jobs.put("Django is imported, but has no settings")
jobs.work(lambda claim: None, timeout=0)
assert jobs.unfinished() == 0 and not settings.configured

settings.configure(DATABASES={"default": {"ENGINE": "django.db.backends.sqlite3", "NAME": sys.argv[2]}})
django.setup()
execute("CREATE TABLE done (number INTEGER)")
jobs.put_many(range(6))
"""
TAIL = """
connection.close()
assert sorted(execute("SELECT number FROM done")) == [(number,) for number in range(6)]
"""
SCRIPTS = {
    "inline": "jobs.work(insert_and_drop, timeout=0)",
    "threads": "jobs.work(insert_and_drop, concurrency=2, timeout=0)",
    "asyncio": """
async def main():
    async with aio.Client(sys.argv[1]):
        await aio.Queue(jobs.name).work(sync_to_async(insert_and_drop), timeout=0)

asyncio.run(main())
""",
    "asyncio beside a slow query": """
async def main():
    has_begun, is_done = threading.Event(), threading.Event()

    def slow_query():
        has_begun.set()
        assert is_done.wait(20), "a job without a query waited for Django's thread"

    async def handle(claim):
        if claim.value == "slow":
            await sync_to_async(slow_query)()
        else:
            is_done.set()
            mixed.stop_claims()

    async with aio.Client(sys.argv[1]):
        mixed = aio.Queue(jobs.name + "-mixed")
        await mixed.put("slow")
        worker = asyncio.create_task(mixed.work(handle, concurrency=2))
        await asyncio.to_thread(has_begun.wait)
        await mixed.put("no query")
        await worker
        assert await mixed.unfinished() == 0

asyncio.run(main())
jobs.work(insert, timeout=0)
""",
    "database access is blocked": """
from unittest import mock

seen = []
with mock.patch.object(type(connection.cursor().db), "ensure_connection", side_effect=RuntimeError):
    jobs.work(lambda claim: seen.append(claim.value), timeout=0)  # as under pytest-django, without its mark
jobs.put_many(seen)
jobs.work(insert, timeout=0)
""",
    "atomic": """
with transaction.atomic():
    jobs.work(insert, timeout=0)
""",
    "manual transaction": """
transaction.set_autocommit(False)
execute("BEGIN")
jobs.work(insert, timeout=0)
transaction.commit()
""",
}


@pytest.fixture(scope="module")
def cluster():
    with LocalCluster(1) as started:
        yield started


@pytest.mark.parametrize("script", SCRIPTS)
def test_every_django_job_commits_its_row(cluster, tmp_path, script):
    pytest.importorskip("django")
    command = [sys.executable, "-Wignore", "-c", HEAD + SCRIPTS[script] + TAIL, cluster.address, script]
    result = subprocess.run(command, capture_output=True, text=True, timeout=120, check=False, cwd=tmp_path)
    assert (result.returncode, result.stderr) == (0, "")
