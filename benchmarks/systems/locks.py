"""One lock in Dask, PostgreSQL or raftcoord, and a process that holds it.

`python -m benchmarks.systems.locks KIND ADDRESS NAME OPTIONS` connects, and then obeys one command per line:
`acquire`, `release`, or a number of seconds for which to hold the GIL. It prints the monotonic time after it
has connected, and after each command; or `inf` if a release finds the lock lost.
"""

import contextlib
import ctypes
import json
import sys
import time
from collections.abc import Callable, Iterator
from typing import Any, Final, Protocol

from raftcoord import Client, Lock, LockLost

_PGRES_TUPLES_OK: Final = 2


class AnyLock(Protocol):
    def acquire(self) -> object: ...

    def release(self) -> object: ...


class _AdvisoryLock:
    """A session-level advisory lock, through libpq, so that the benchmarks need no Python driver."""

    def __init__(self, address: str, name: str) -> None:
        self._name, self._libpq = name, ctypes.CDLL("libpq.so.5")
        self._libpq.PQconnectdb.restype = self._libpq.PQexec.restype = ctypes.c_void_p
        self._connection = ctypes.c_void_p(self._libpq.PQconnectdb(address.encode()))

    def acquire(self) -> None:
        self._call("pg_advisory_lock")

    def release(self) -> None:
        self._call("pg_advisory_unlock")

    def close(self) -> None:
        self._libpq.PQfinish(self._connection)

    def _call(self, function: str) -> None:
        query = f"select {function}(hashtext('{self._name}'))".encode()
        result = ctypes.c_void_p(self._libpq.PQexec(self._connection, query))
        status = self._libpq.PQresultStatus(result)
        self._libpq.PQclear(result)
        if status != _PGRES_TUPLES_OK:
            raise RuntimeError(f"{function} failed with status {status}")


@contextlib.contextmanager
def connected_lock(kind: str, address: str, name: str, options: dict[str, Any]) -> Iterator[AnyLock]:
    """Yield a lock with a connection of its own. `options` are arguments of raftcoord's `Client`."""
    if kind == "postgresql":
        with contextlib.closing(_AdvisoryLock(address, name)) as lock:
            yield lock
    elif kind == "dask":
        import distributed

        dask: Any = distributed
        with dask.Client(address):
            yield dask.Lock(name)
    else:
        with Client(address, set_as_default=False, **options) as client:
            yield Lock(name, client=client)


def main() -> None:
    kind, address, name, options = sys.argv[1:]
    with connected_lock(kind, address, name, json.loads(options)) as lock:
        actions: dict[str, Callable[[], object]] = {"acquire": lock.acquire, "release": lock.release}
        print(time.monotonic(), flush=True)
        for command in map(str.strip, sys.stdin):
            try:
                if command in actions:
                    actions[command]()
                else:
                    ctypes.PyDLL(None).poll(None, 0, int(1000 * float(command)))
                print(time.monotonic(), flush=True)
            except LockLost:
                print("inf", flush=True)


if __name__ == "__main__":
    main()
