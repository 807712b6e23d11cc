"""The event loop of a replica or an HTTP gateway on Windows.

The listener needs `add_reader`, which only asyncio's selector loop has. This module adds what that loop lacks
on Windows: signal handlers, a precise clock, and support for more than 512 sockets.
"""

import asyncio
import ctypes
import math
import selectors
import signal
import socket
import struct
import sys
from collections.abc import Callable
from typing import Any, Final

from raftcoord.runtime.windows import api

assert sys.platform == "win32"

_TIMER_PERIOD_MS: Final = 1  # by default, a wait ends only at the next tick, every 15.6 ms


class UnboundedSelector(selectors.SelectSelector):
    """Calls Winsock's `select`, which takes sets of any size. `select.select` fails above 512 sockets."""

    def select(self, timeout: float | None = None) -> list[tuple[selectors.SelectorKey, int]]:
        keys = {key.fd: key for key in self.get_map().values()}
        readers = _socket_set([number for number, key in keys.items() if key.events & selectors.EVENT_READ])
        writing = [number for number, key in keys.items() if key.events & selectors.EVENT_WRITE]
        writers, failed = _socket_set(writing), _socket_set(writing)  # a failed connect is not "writable"
        wait = None if timeout is None else struct.pack("ll", *divmod(_whole_ms(timeout) * 1000, 1_000_000))
        api.select(0, readers, writers, failed, wait)
        ready = dict.fromkeys(_members(readers), selectors.EVENT_READ)
        for number in (*_members(writers), *_members(failed)):
            ready[number] = ready.get(number, 0) | selectors.EVENT_WRITE
        return [(keys[number], events) for number, events in ready.items()]


def _whole_ms(timeout_s: float) -> int:
    """Round a timeout up. The loop would spin if a wait of less than a millisecond returned at once."""
    return math.ceil(max(timeout_s, 0) * 1000)


def _socket_set(sockets: list[int]) -> ctypes.Array[ctypes.c_size_t] | None:
    """Return an `fd_set`: a count, padded to the size of a socket handle, followed by the handles.

    Winsock requires a null pointer in place of an empty set.
    """
    return (ctypes.c_size_t * (1 + len(sockets)))(len(sockets), *sockets) if sockets else None


def _members(socket_set: ctypes.Array[ctypes.c_size_t] | None) -> list[int]:
    return [] if socket_set is None else socket_set[1 : 1 + socket_set[0]]


class ServerLoop(asyncio.SelectorEventLoop):
    """The event loop. Only the main thread can add signal handlers."""

    def __init__(self) -> None:
        super().__init__(UnboundedSelector())
        self._replaced_handlers: dict[int, Any] = {}
        self._wakeup: tuple[socket.socket, socket.socket] | None = None
        self._multimedia = ctypes.WinDLL("winmm")
        self._multimedia.timeBeginPeriod(_TIMER_PERIOD_MS)

    def add_signal_handler(self, sig: int, callback: Callable[..., object], *args: Any) -> None:  # type: ignore[override]
        """Call `callback` on a signal. Another process cannot send SIGTERM, so Ctrl-Break counts as that."""
        if self._wakeup is None:
            # Python runs a handler only once `select` has returned, so the signal must wake it.
            self._wakeup = reader, writer = socket.socketpair()
            writer.setblocking(False)
            self.add_reader(reader, reader.recv, 4096)
            signal.set_wakeup_fd(writer.fileno())
        for number in (sig, signal.SIGBREAK) if sig == signal.SIGTERM else (sig,):
            replaced = signal.signal(number, lambda *_: self.call_soon_threadsafe(callback, *args))
            self._replaced_handlers.setdefault(number, replaced)

    def close(self) -> None:
        if self.is_closed():
            return
        super().close()
        self._multimedia.timeEndPeriod(_TIMER_PERIOD_MS)
        for number, handler in self._replaced_handlers.items():
            signal.signal(number, handler)
        if self._wakeup is not None:
            signal.set_wakeup_fd(-1)
            for end in self._wakeup:
                end.close()
