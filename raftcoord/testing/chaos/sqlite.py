"""Makes `sqlite3` work in the simulation: commits are injection points, and lock waits take simulated time.

The database itself is real. Without a fault or a lock wait, a statement takes no simulated time and does not
count as a response, so it has no effect on the faults that a seed injects.

Invariants:
  1. SQLite never waits for a lock itself, because the lock's holder cannot run meanwhile.
  2. Killing a process releases the locks of its connections, and rolls back their transactions.
  3. A connection that several processes use stands for one connection in each. So no fault is injected
     before its commit, where another process would join the open transaction.
"""

import contextlib
import functools
import os
import re
import sqlite3
import sys
import time
import weakref
from collections.abc import Callable, Iterable
from threading import get_ident
from typing import Any, Final, Literal, Self, TypeVar

from raftcoord.testing.chaos.points import COMMIT, is_evaluating_until, pass_point
from raftcoord.testing.world.process import Process
from raftcoord.testing.world.threads import current_process

_T = TypeVar("_T")
POLL_S: Final = 0.02  # between attempts to get a lock
PATIENT_TIMEOUT_S: Final = 120.0  # for `until`, which must not fail because a worker is paused
_SHOWN_MAX: Final = 60
_COMMENTS: Final = re.compile(r"(?:\s+|--[^\n]*|/\*.*?\*/)*", re.DOTALL)
_LITERAL: Final = re.compile(r"'(?:[^']|'')*'|\b\d+\b")  # statements that differ only by these are one point
_DML: Final = re.compile(r"(INSERT|UPDATE|DELETE|REPLACE)\b", re.IGNORECASE)  # these begin a transaction
_OTHER_WRITE: Final = re.compile(
    r"(CREATE|DROP|ALTER|WITH\b.*\b(INSERT|UPDATE|DELETE))\b", re.IGNORECASE | re.DOTALL
)
_ENDS: Final = re.compile(r"(COMMIT|END)\b", re.IGNORECASE)
_SETS_TIMEOUT: Final = re.compile(r"\bPRAGMA\s+(?:\w+\.)?busy_timeout\s*[=(]\W*(\d+)", re.IGNORECASE)

_connections: Final[weakref.WeakValueDictionary[int, _Connection]] = weakref.WeakValueDictionary()


def _place() -> str:
    """Return the line that called into this module."""
    frame = sys._getframe(1)
    while frame.f_globals is globals() and frame.f_back is not None:
        frame = frame.f_back
    return f"{os.path.basename(frame.f_code.co_filename)}:{frame.f_lineno}"


def _summary(statement: str) -> str:
    text = " ".join(_LITERAL.sub("?", statement).split())
    return text if len(text) <= _SHOWN_MAX else f"{text[: _SHOWN_MAX - 1]}…"


class _State:
    """What the simulation knows about one connection. It is separate, to leave subclasses their attributes.

    Attributes:
        first_write: the first write of the open transaction, or "".
        began: the process and line that began the open transaction.
    """

    def __init__(
        self, connection: _Connection, timeout_s: float, owner: Process | None, *, checks_thread: bool
    ) -> None:
        self._connection = weakref.ref(connection)
        _connections[id(connection)] = connection
        self.timeout_s = timeout_s
        self._thread = get_ident() if checks_thread else None
        self._owner = owner  # None if shared
        self.cursors: weakref.WeakSet[sqlite3.Cursor] = weakref.WeakSet()
        self.first_write = self.began = ""
        if self._owner is not None:
            self._owner.on_kill.append(self._release_locks)

    @property
    def in_transaction(self) -> bool:
        connection = self._connection()
        with contextlib.suppress(sqlite3.ProgrammingError):  # it is closed
            return connection is not None and connection.in_transaction
        return False

    def _release_locks(self) -> None:
        connection = self._connection()
        if connection is not None and self._owner is not None:
            with contextlib.suppress(sqlite3.ProgrammingError):  # it is closed
                sqlite3.Connection.rollback(connection)
            for cursor in list(self.cursors):
                with contextlib.suppress(sqlite3.ProgrammingError):
                    sqlite3.Cursor.execute(cursor, "")  # an unfinished query holds a read lock
            self.first_write = ""

    def run(self, call: Callable[[], _T], *, write: str = "", commits: bool = False) -> _T:
        """Make a call that executes the statement `write`, or commits, or both, or neither."""
        if self._thread not in (None, get_ident()):  # SQLite's own check would also stop `_release_locks`
            raise sqlite3.ProgrammingError(
                "SQLite objects created in a thread can only be used in that same thread. Each worker has "
                "its own thread: connect in the worker, or pass check_same_thread=False"
            )
        process = current_process()
        if process is not self._owner:
            self._owner = None
        was_open = self.in_transaction
        first_write = (self.first_write if was_open else "") or _summary(write)
        point = f"{COMMIT} of `{first_write}` at {_place()}" if commits and first_write else ""
        if point and (self._owner is not None or not was_open):
            pass_point(f"before {point}")
        try:
            result = self._when_unlocked(call)
        finally:
            if not was_open and process is not None:
                self.began = f"{process.name} began one at {_place()}"
        self.first_write = "" if commits else first_write
        if point:
            pass_point(f"after {point}", f"sqlite: commit {first_write}")
        return result

    def _when_unlocked(self, call: Callable[[], _T]) -> _T:
        start_s = time.monotonic()
        while True:
            try:
                return call()
            except sqlite3.OperationalError as error:
                if getattr(error, "sqlite_errorcode", None) != sqlite3.SQLITE_BUSY:
                    raise
                timeout_s = max(self.timeout_s, PATIENT_TIMEOUT_S if is_evaluating_until.get() else 0)
                if time.monotonic() - start_s >= timeout_s:
                    error.add_note(self._explain_timeout())
                    raise
            time.sleep(POLL_S)

    def _explain_timeout(self) -> str:
        others = (connection._simulated for connection in list(_connections.values()))
        holders = [state.began for state in others if state is not self and state.in_transaction]
        return (
            f"For {self.timeout_s:g} simulated seconds, another connection had an open SQLite transaction or "
            f"query{''.join(f'; {holder}' for holder in holders if holder)}. Commit before you sleep or "
            "make a raftcoord call that waits, or pass a longer timeout= to sqlite3.connect"
        )


class _Cursor(sqlite3.Cursor):
    def execute(self, sql: str, parameters: Any = (), /) -> Self:
        return self._run_statement(sql, functools.partial(super().execute, sql, parameters))

    def executemany(self, sql: str, rows: Iterable[Any], /) -> Self:
        return self._run_statement(sql, functools.partial(super().executemany, sql, list(rows)))

    def executescript(self, script: str, /) -> Any:
        """Run a script as one atomic step."""
        connection: Any = self.connection
        if connection.in_transaction and getattr(connection, "autocommit", -1) == -1:
            _Connection.commit(connection)  # as SQLite would, but before a retry could roll it back

        def attempt() -> Any:
            was_open = connection.in_transaction
            try:
                return sqlite3.Cursor.executescript(self, _SETS_TIMEOUT.sub(self._take_timeout, script))
            except sqlite3.OperationalError as error:
                if error.sqlite_errorcode == sqlite3.SQLITE_BUSY and not was_open:
                    sqlite3.Connection.rollback(connection)  # the retry repeats the whole script
                raise

        return connection._simulated.run(attempt, write=script, commits=not connection.in_transaction)

    def _take_timeout(self, pragma: re.Match[str]) -> str:
        """Adopt the timeout of `PRAGMA busy_timeout`, and return the pragma with 0 instead (invariant 1)."""
        connection: Any = self.connection
        connection._simulated.timeout_s = int(pragma[1]) / 1000
        return pragma[0].removesuffix(pragma[1]) + "0"

    def _run_statement(self, sql: str, call: Callable[[], Self]) -> Self:
        connection: Any = self.connection
        statement = _COMMENTS.sub("", sql, count=1)
        if pragma := _SETS_TIMEOUT.match(statement):
            return super().execute(self._take_timeout(pragma) + statement[pragma.end() :])
        is_dml = _DML.match(statement) is not None
        is_write = is_dml or _OTHER_WRITE.match(statement) is not None
        if connection.in_transaction:
            commits = _ENDS.match(statement) is not None
        else:
            is_autocommit = (
                connection.isolation_level is None or getattr(connection, "autocommit", -1) is True
            )
            commits = is_write and (is_autocommit or not is_dml)
        state: _State = connection._simulated
        return state.run(call, write=statement if is_write else "", commits=commits)


class _Connection(sqlite3.Connection):
    def __init__(self, *arguments: Any, **options: Any) -> None:
        names = ("database", "timeout", "detect_types", "isolation_level", "check_same_thread", "factory")
        options |= dict(zip((*names, "cached_statements", "uri"), arguments, strict=False))
        timeout_s, checks_thread = options.get("timeout", 5.0), options.get("check_same_thread", True)
        super().__init__(**{**options, "timeout": 0, "check_same_thread": False})
        self._simulated = _State(self, timeout_s, current_process(), checks_thread=checks_thread)

    @functools.cached_property
    def _simulated(self) -> _State:
        """The state of a connection whose class has called `sqlite3.Connection.__init__` by name.

        It counts as shared (invariant 3), because SQLite's thread check would prevent a rollback on a kill.
        """
        cursor = sqlite3.Cursor(self)
        [(timeout_ms,)] = cursor.execute("PRAGMA busy_timeout")
        cursor.execute("PRAGMA busy_timeout = 0").fetchall()
        return _State(self, timeout_ms / 1000, None, checks_thread=False)

    def cursor(self, factory: Any = sqlite3.Cursor) -> Any:
        cursor = super().cursor(_extended(factory, _Cursor))
        self._simulated.cursors.add(cursor)
        return cursor

    def execute(self, sql: str, parameters: Any = (), /) -> Any:
        return _Connection.cursor(self).execute(sql, parameters)

    def executemany(self, sql: str, rows: Iterable[Any], /) -> Any:
        return _Connection.cursor(self).executemany(sql, rows)

    def executescript(self, script: str, /) -> Any:
        return _Connection.cursor(self).executescript(script)

    def commit(self) -> None:
        self._simulated.run(super().commit, commits=True)

    def __exit__(self, kind: Any, error: Any, traceback: Any, /) -> Literal[False]:
        if kind is None:
            try:
                _Connection.commit(self)
                return False
            except sqlite3.Error:
                sqlite3.Connection.rollback(self)
                raise
        return super().__exit__(kind, error, traceback)


@functools.cache
def _extended(factory: Any, ours: type) -> Any:
    """Return a factory whose objects also derive from `ours`. Only a class can be extended."""
    if factory is ours.__base__:
        return ours
    if isinstance(factory, type) and not issubclass(factory, ours):
        return type(factory.__name__, (factory, ours), {})
    return factory


def install() -> None:
    """Patch `sqlite3.connect` permanently. Call this before the application can import it by name."""
    real: Any = sqlite3.connect

    @functools.wraps(real)
    def connect(*arguments: Any, **options: Any) -> Any:
        if len(arguments) > 5:
            return real(*arguments[:5], _extended(arguments[5], _Connection), *arguments[6:], **options)
        factory = _extended(options.pop("factory", sqlite3.Connection), _Connection)
        return real(*arguments, factory=factory, **options)

    for module in (sqlite3, sqlite3.dbapi2):
        setattr(module, "connect", connect)  # noqa: B010
