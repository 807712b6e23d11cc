"""ORMs on SQLite under fault injection. Each wraps "database is locked" in an exception of its own."""

import sqlite3
import time
from contextlib import closing, contextmanager, nullcontext

import peewee
import pytest
import sqlalchemy
from django.apps import apps
from django.conf import settings
from django.db.utils import ConnectionHandler

from raftcoord import Variable

pytestmark = [pytest.mark.slow, pytest.mark.raftcoord_seeds(0)]


@contextmanager
def with_sqlalchemy(path):
    engine = sqlalchemy.create_engine(f"sqlite:///{path}", poolclass=sqlalchemy.NullPool)
    with engine.begin() as connection:
        yield connection.exec_driver_sql


@contextmanager
def with_django(path):
    if not settings.configured:  # each run has its own process
        settings.configure()
        apps.populate([])
    connections = ConnectionHandler({"default": {"ENGINE": "django.db.backends.sqlite3", "NAME": path}})
    with closing(connections["default"]) as connection, connection.cursor() as cursor:
        connection.set_autocommit(False)
        yield cursor.execute
        connection.commit()


@contextmanager
def with_peewee(path):
    with peewee.SqliteDatabase(path) as database:
        yield database.execute_sql


@contextmanager
def with_buggy_handler(path):
    try:
        with with_peewee(path) as execute:
            yield execute
    except peewee.OperationalError as error:
        error.misspelled()


@pytest.mark.parametrize("transaction", [with_sqlalchemy, with_django, with_peewee, with_buggy_handler])
def test_worker_is_restarted_if_orm_finds_sqlite_locked_after_fault(raftcoord_chaos, tmp_path, transaction):
    def holder():
        with transaction(path) as execute:
            execute("INSERT INTO done VALUES ('holder')")
            Variable("locked").set(True)

    def waiter():
        starts.append(Variable("locked").get())
        time.sleep(0.1)
        with transaction(path) as execute:
            execute("INSERT INTO done VALUES ('waiter')")

    path, starts = str(tmp_path / "db"), []
    with closing(sqlite3.connect(path)) as database:
        database.execute("CREATE TABLE done (worker)")
        raftcoord_chaos.cause("pause", after="set", program=holder, lasts="6s")  # SQLite waits for 5 s
        with pytest.raises(AttributeError) if transaction is with_buggy_handler else nullcontext():
            raftcoord_chaos.run(holder, waiter, kinds=())
            assert len(starts) == 2
            assert database.execute("SELECT * FROM done").fetchall() == [("holder",), ("waiter",)]
