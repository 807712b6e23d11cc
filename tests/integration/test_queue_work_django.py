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
