"""A Django and a Flask application lose no job under `raftcoord worker`, through faults of both sides."""

import contextlib
import os
import signal
import sqlite3
import sys
import threading
import time

import pytest

from raftcoord import Client, LocalCluster, Queue
from tests.support.waiting import eventually
from tests.support.worker_command import Workers

pytestmark = [pytest.mark.slow, pytest.mark.skipif(sys.platform == "win32", reason="it refuses to run there")]

FILES = {
    "django": {
        "settings.py": """
            INSTALLED_APPS = ["shop"]
            DATABASES = {"default": {"ENGINE": "django.db.backends.sqlite3", "NAME": "db"}}
            DATABASES["default"]["OPTIONS"] = {"timeout": 30}
        """,
        "shop/__init__.py": "",
        "shop/models.py": """
            from django.db import models

            class Done(models.Model):
                number, pid = models.IntegerField(), models.IntegerField()
        """,
        "app.py": """
            import os, time
            from shop.models import Done

            def handle(claim):
                time.sleep(0.1)
                Done.objects.create(number=claim.value, pid=os.getpid())
        """,
    },
    "flask": {
        "app.py": """
            import os, sqlite3, time
            from flask import Flask, current_app, g

            app = Flask(__name__)
            app.config["DATABASE"] = "db"
            app.teardown_appcontext(lambda error: g.db.close())

            def handle(claim):
                with app.app_context():
                    g.db = sqlite3.connect(current_app.config["DATABASE"], timeout=30, autocommit=True)
                    time.sleep(0.1)
                    g.db.execute("INSERT INTO shop_done VALUES (NULL, ?, ?)", (claim.value, os.getpid()))
        """
    },
}
COMMAND = "app:handle --queue jobs --processes 2 --concurrency 4"


@pytest.mark.parametrize("framework", FILES)
def test_application_under_the_worker_command_loses_no_job(framework, tmp_path):
    def produce():
        while not is_done.is_set():
            jobs.put(len(sent))
            sent.append(len(sent))
            time.sleep(0.03)

    def done():
        return database.execute("SELECT number, pid FROM shop_done ORDER BY id").fetchall()

    def make_progress():
        count = len(done())
        assert eventually(lambda: len(done()) > count + 10), workers.stderr

    pytest.importorskip(framework)
    sent, is_done = [], threading.Event()
    with (
        LocalCluster() as cluster,
        Client(cluster.address),
        contextlib.closing(sqlite3.connect(tmp_path / "db", timeout=30, autocommit=True)) as database,
        Workers(tmp_path, cluster.address) as workers,
    ):
        database.execute("PRAGMA journal_mode = WAL")
        database.execute("CREATE TABLE shop_done (id INTEGER PRIMARY KEY, number INTEGER, pid INTEGER)")
        (tmp_path / "shop").mkdir()
        for name, source in FILES[framework].items():
            workers.write(source, name)
        if framework == "django":
            workers.environment["DJANGO_SETTINGS_MODULE"] = "settings"
        jobs, old, producer = Queue("jobs"), workers.start(COMMAND), threading.Thread(target=produce)
        producer.start()
        try:
            make_progress()
            cluster.kill(leader := cluster.leader())
            make_progress()
            cluster.restart(leader)
            os.kill(done()[-1][1], signal.SIGKILL)
            workers.wait_for("was ended by signal 9; restarting")
            for index in range(
                cluster.replicas
            ):  # a rolling restart of the replicas, and then of the workers
                cluster.stop(index)
                cluster.restart(index)
                make_progress()
            new = workers.start(COMMAND)
            assert workers.stop(old) == 0
            make_progress()
        finally:
            is_done.set()
            producer.join()
        assert eventually(lambda: not jobs.unfinished())
        assert workers.stop(new) == 0
        numbers = [number for number, _ in done()]
        assert sorted(set(numbers)) == sent
        assert len(numbers) - len(sent) <= 8  # only the killed process's jobs may run twice
        assert "job_failed" not in workers.stderr
