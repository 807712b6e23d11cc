"""`python benchmarks/distance.py MS LISTEN=TARGET…`: pass connections on, each byte so much later.

A server that its peers reach only through this seems to stand in another zone. It shares the processors with
the servers, so it is one loop on the system's own calls. The timers of asyncio and uvloop know only whole
milliseconds. It imports nothing of this folder: servers run in a folder of their own.

Invariants:
  1. The delay counts from when the system got the bytes, however late this process looks at them.
  2. Bytes keep their order, and do not wait for each other. The end of a connection travels like them.
  3. An end that does not read holds up nobody else. If `UNSENT_BYTES_MAX` wait for it, its connection ends.
"""

from __future__ import annotations

import contextlib
import os
import select
import socket
import struct
import sys
import time
from collections import deque
from collections.abc import Mapping
from pathlib import Path
from typing import Final, TypeAlias

READ_BYTES_MAX: Final = 64 * 1024
UNSENT_BYTES_MAX: Final = 64 * 1024 * 1024
_SO_TIMESTAMPNS: Final = 35  # of Linux; `socket` has no name for it
_TIMESPEC: Final = struct.Struct("ll")
_STAMP_BYTES: Final = socket.CMSG_SPACE(_TIMESPEC.size)
_NAPS: Final = 21
_NAP_S: Final = 0.0005
_EARLY_S_MAX: Final = 0.0002  # more lateness is that of a busy moment, and would not last

Address: TypeAlias = tuple[str, int]


class _RelayEnd:
    """One end of a connection: what it hears leaves at the other end."""

    __slots__ = ("other", "socket", "unsent")
    other: _RelayEnd

    def __init__(self, connection: socket.socket) -> None:
        connection.setblocking(False)
        connection.setsockopt(socket.IPPROTO_TCP, socket.TCP_NODELAY, 1)
        connection.setsockopt(socket.SOL_SOCKET, _SO_TIMESTAMPNS, 1)
        self.socket = connection
        self.unsent = bytearray()


class Relay:
    """Listens at the keys of `ways`, and connects whoever comes with their values."""

    def __init__(self, delay_s: float, ways: Mapping[Address, Address]) -> None:
        self._delay_s = delay_s
        self._poll = select.epoll()
        self._ends: dict[int, _RelayEnd] = {}
        self._doors: dict[int, tuple[socket.socket, Address]] = {}
        self._under_way: deque[tuple[float, _RelayEnd, bytes]] = (
            deque()
        )  # when, to whom, what; b"" is the end
        for listen, target in ways.items():
            door = socket.create_server(listen)
            self._doors[door.fileno()] = door, target
            self._poll.register(door, select.EPOLLIN)

    def run(self) -> None:
        """Pass on until the process ends."""
        under_way, poll, clock = self._under_way, self._poll, time.time  # the clock of the system's stamps
        waited_for = [poll.fileno()]
        while True:
            while under_way and under_way[0][0] <= clock():
                self._deliver(*under_way.popleft()[1:])
            if not under_way:
                events = poll.poll()
            # `select` takes microseconds as its timeout, and `epoll` only milliseconds.
            elif select.select(waited_for, (), (), max(0.0, under_way[0][0] - clock()))[0]:
                events = poll.poll(0)
            else:
                continue
            for descriptor, event in events:
                if (end := self._ends.get(descriptor)) is not None:
                    if event & select.EPOLLOUT:
                        self._send_rest(end)
                    if event != select.EPOLLOUT and descriptor in self._ends:
                        self._hear(end)
                elif descriptor in self._doors:
                    self._connect(*self._doors[descriptor])

    def _connect(self, door: socket.socket, target: Address) -> None:
        accepted, _ = door.accept()
        try:
            dialled = socket.create_connection(target)  # on loopback, which answers at once
        except OSError:
            accepted.close()
            return
        near, far = _RelayEnd(accepted), _RelayEnd(dialled)
        near.other, far.other = far, near
        for end in (near, far):
            self._ends[end.socket.fileno()] = end
            self._poll.register(end.socket, select.EPOLLIN)

    def _hear(self, end: _RelayEnd) -> None:
        try:
            data, stamps, _, _ = end.socket.recvmsg(READ_BYTES_MAX, _STAMP_BYTES)
        except BlockingIOError:
            return
        except OSError:
            data, stamps = b"", []
        if stamps and data:
            seconds, nanoseconds = _TIMESPEC.unpack(stamps[0][2])
            arrived_at = seconds + nanoseconds / 1e9
        else:
            arrived_at = time.time()
        self._under_way.append((arrived_at + self._delay_s, end.other, data))
        if not data:
            self._close(end)

    def _deliver(self, end: _RelayEnd, data: bytes) -> None:
        if end.socket.fileno() < 0:
            return
        if not data and end.unsent:  # the end comes after the rest
            self._under_way.append((time.time() + max(self._delay_s, _NAP_S), end, data))
        elif not data or len(end.unsent) > UNSENT_BYTES_MAX:
            self._break(end)
        elif end.unsent:
            end.unsent += data
        elif (sent := self._send(end, data)) < len(data):
            end.unsent += data[sent:]
            self._poll.modify(end.socket, select.EPOLLIN | select.EPOLLOUT)

    def _send_rest(self, end: _RelayEnd) -> None:
        del end.unsent[: self._send(end, end.unsent)]
        if not end.unsent:
            self._poll.modify(end.socket, select.EPOLLIN)

    def _send(self, end: _RelayEnd, data: bytes | bytearray) -> int:
        """Return how many bytes need not be sent any more."""
        try:
            return end.socket.send(data)
        except BlockingIOError:
            return 0
        except OSError:  # it has gone, which `_hear` will notice
            return len(data)

    def _break(self, end: _RelayEnd) -> None:
        self._close(end)
        self._close(end.other)

    def _close(self, end: _RelayEnd) -> None:
        if self._ends.pop(end.socket.fileno(), None) is not None:
            end.socket.close()


def _minimize_timer_slack() -> float:
    """Ask the system to wake this process on time; return how late a byte usually arrives all the same."""
    with contextlib.suppress(OSError):
        Path("/proc/self/timerslack_ns").write_text("1")
    with contextlib.suppress(PermissionError):  # a wire does not wait for a processor
        os.sched_setscheduler(0, os.SCHED_FIFO, os.sched_param(1))
    late_s = []
    with (
        socket.create_server(("127.0.0.1", 0)) as door,
        socket.create_connection(door.getsockname()) as near,
        door.accept()[0] as far,
    ):
        for _ in range(_NAPS):
            began = time.perf_counter()
            select.select((), (), (), _NAP_S)
            near.send(b"?")
            far.recv(1)
            late_s.append(time.perf_counter() - began - _NAP_S)
    return min(sorted(late_s)[_NAPS // 4], _EARLY_S_MAX)


def _address(text: str) -> Address:
    host, _, port = text.rpartition(":")
    return host, int(port)


def main() -> None:
    delay_ms, *ways = sys.argv[1:]
    pairs = (way.split("=") for way in ways)
    delay_s = float(delay_ms) / 1000 - _minimize_timer_slack()
    Relay(delay_s, {_address(listen): _address(target) for listen, target in pairs}).run()


if __name__ == "__main__":
    main()
