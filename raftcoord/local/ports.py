"""Loopback ports that stay reserved while the process that listens on them is down.

If a socket is bound and does not listen, the kernel gives its port to no process that asks for any free port,
and does not use it as a source port. A server that sets SO_REUSEADDR, as asyncio and uvloop do, can still
listen on it. While none does, connections are refused at once.

Invariants:
  1. The reservation never listens, so no connection can hang in its backlog.
  2. A port stays reserved from its choice until the end of its owner; on macOS only until it is used.
  3. On Linux, a port has one owner: as long as none listens, several sockets can be bound to it. So the owner
     also holds a name that belongs to the port. Names without a file are known wherever the port is, to all
     users, and end with the process.
"""

from __future__ import annotations

import contextlib
import errno
import os
import socket
import sys
from collections.abc import Iterable

LOOPBACK = "127.0.0.1"
_TCP_LISTEN = "0A"  # in the tables of the kernel


class ReservedPort:
    """One port of 127.0.0.1, or with 0 any free one, reserved until `close`. Raises OSError."""

    __slots__ = ("_lock_socket", "_socket", "port")

    def __init__(self, port: int = 0) -> None:
        self._socket = socket.socket(socket.AF_INET, socket.SOCK_STREAM)
        try:
            self._socket.setsockopt(socket.SOL_SOCKET, socket.SO_REUSEADDR, 1)
            self._socket.bind((LOOPBACK, port))
            self.port: int = self._socket.getsockname()[1]
            self._lock_socket = _bind_lock_socket(self.port)
        except BaseException:
            self._socket.close()
            raise

    @property
    def address(self) -> str:
        return f"{LOOPBACK}:{self.port}"

    def close(self) -> None:
        self._socket.close()
        if self._lock_socket is not None:
            self._lock_socket.close()


def _bind_lock_socket(port: int) -> socket.socket | None:
    """Return a socket with the name that the owner of a port has; None where there are no such names.

    Raises:
        OSError: the port has an owner.
    """
    if sys.platform != "linux":
        return None
    name = socket.socket(socket.AF_UNIX, socket.SOCK_DGRAM)
    try:
        name.bind(f"\0raftcoord port {port}")
    except OSError as error:
        name.close()
        if error.errno != errno.EADDRINUSE:
            return None  # the system permits no such names
        raise OSError(errno.EADDRINUSE, os.strerror(errno.EADDRINUSE)) from None
    return name


def reserve(ports: Iterable[int]) -> list[ReservedPort]:
    """Reserve all the given ports (0 stands for any), or none. Raises OSError, which names the port."""
    with contextlib.ExitStack() as undo:
        reserved: list[ReservedPort] = []
        for port in ports:
            try:
                reserved.append(ReservedPort(port))
            except OSError as error:
                raise OSError(
                    error.errno, f"cannot use port {port} of {LOOPBACK}: {error.strerror}"
                ) from None
            undo.callback(reserved[-1].close)
        undo.pop_all()
        if sys.platform == "darwin":  # where no other socket can listen on a port that is bound
            for reservation in reserved:
                reservation.close()
        return reserved


def listener_uids(port: int) -> set[int]:
    """Return the ids of the users who listen on a port of this machine; empty if that is unknown."""
    owners = set()
    for table in ("/proc/net/tcp", "/proc/net/tcp6"):
        with contextlib.suppress(OSError), open(table, encoding="ascii") as lines:
            next(lines, None)  # the heading
            for line in lines:
                _, local, _, state, _, _, _, user, *_ = line.split()
                if state != _TCP_LISTEN:
                    break  # the kernel lists the thousands of connections after those who listen
                if int(local.rpartition(":")[2], 16) == port:
                    owners.add(int(user))
    return owners
