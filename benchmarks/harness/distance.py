"""A TCP proxy that adds a one-way delay: `python benchmarks/harness/distance.py MS LISTEN=TARGET…`.

A server that its peers reach only through this proxy appears to be in another zone. The proxy shares the CPU
with the servers, so it is a single loop over raw system calls. (The timers of asyncio and uvloop also have
only millisecond resolution.) It imports nothing from this package, because it runs in another working
directory.

Invariants:
  1. The delay counts from when the kernel received the bytes, however late this process reads them.
  2. Bytes stay in order, and their delays overlap. The end of a stream is delayed in the same way.
  3. A receiver that does not read blocks no other connection. It is disconnected once its backlog exceeds
     `UNSENT_BYTES_MAX`.
"""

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
_SO_TIMESTAMPNS: Final = 35  # a Linux constant that `socket` does not export
_TIMESPEC: Final = struct.Struct("ll")
_STAMP_BYTES: Final = socket.CMSG_SPACE(_TIMESPEC.size)
_NAPS: Final = 21
_NAP_S: Final = 0.0005
_EARLY_S_MAX: Final = 0.0002  # caps the calibration; a larger lag comes from a temporary load spike

Address: TypeAlias = tuple[str, int]


class _RelayEnd:
    """One side of a proxied connection. Bytes read from it are sent to `other`."""

    __slots__ = ("other", "socket", "unsent")
    other: _RelayEnd

    def __init__(self, connection: socket.socket) -> None:
        connection.setblocking(False)
        connection.setsockopt(socket.IPPROTO_TCP, socket.TCP_NODELAY, 1)
        connection.setsockopt(socket.SOL_SOCKET, _SO_TIMESTAMPNS, 1)
        self.socket = connection
        self.unsent = bytearray()


class Relay:
    """Listens on each key of `ways`, and forwards its connections to the corresponding value."""

    def __init__(self, delay_s: float, ways: Mapping[Address, Address]) -> None:
        self._delay_s = delay_s
        self._poll = select.epoll()
        self._ends: dict[int, _RelayEnd] = {}
        self._doors: dict[int, tuple[socket.socket, Address]] = {}
        self._under_way: deque[tuple[float, _RelayEnd, bytes]] = (
            deque()
        )  # (due time, destination, data); b"" means EOF
        for listen, target in ways.items():
            door = socket.create_server(listen)
            self._doors[door.fileno()] = door, target
            self._poll.register(door, select.EPOLLIN)

    def run(self) -> None:
        """Forward data until the process is killed."""
        under_way = self._under_way
        poll = self._poll
        clock = time.time  # kernel timestamps use this clock
        waited_for = [poll.fileno()]
        while True:
            while under_way and under_way[0][0] <= clock():
                self._deliver(*under_way.popleft()[1:])
            if not under_way:
                events = poll.poll()
            # The timeout of `select` has microsecond resolution, but `epoll` only has milliseconds.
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
            dialled = socket.create_connection(target)  # blocking is fine on loopback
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
        if not data and end.unsent:  # deliver EOF only after the backlog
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
        """Send without blocking, and return how many bytes were sent or can be discarded."""
        try:
            return end.socket.send(data)
        except BlockingIOError:
            return 0
        except OSError:  # the peer is gone, which `_hear` will notice
            return len(data)

    def _break(self, end: _RelayEnd) -> None:
        self._close(end)
        self._close(end.other)

    def _close(self, end: _RelayEnd) -> None:
        if self._ends.pop(end.socket.fileno(), None) is not None:
            end.socket.close()


def _minimize_timer_slack() -> float:
    """Ask the kernel for punctual wakeups, and return the typical remaining lag in seconds."""
    with contextlib.suppress(OSError):
        Path("/proc/self/timerslack_ns").write_text("1")
    with contextlib.suppress(PermissionError):  # a real link never waits for a CPU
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
