"""Streams whose reader has stalled."""

import contextlib
import os
import pty
import socket
import tty
from collections.abc import Iterator

KINDS = ("pipe", "non-blocking pipe", "socket", "terminal")


class StalledStream:
    """A stream that nobody reads. With `is_full`, empty lines fill it, so the next write blocks.

    Attributes:
        sink: the descriptor to pass to a process.
    """

    def __init__(self, kind: str = "pipe", *, is_full: bool = True) -> None:
        if kind == "socket":
            self._source, self.sink = (end.detach() for end in socket.socketpair())
        elif kind == "terminal":
            self._source, self.sink = pty.openpty()
            tty.setraw(self.sink)
        else:
            self._source, self.sink = os.pipe()
        self._ends = contextlib.ExitStack()
        self._reader = self._ends.enter_context(open(self._source))  # noqa: SIM115
        self._writer = self._ends.enter_context(open(self.sink, "wb"))  # noqa: SIM115
        os.set_blocking(self.sink, False)
        for size in (1024, 1) if is_full else ():
            with contextlib.suppress(BlockingIOError):
                while True:
                    os.write(self.sink, b"\n" * size)
        os.set_blocking(self.sink, kind != "non-blocking pipe")

    def __enter__(self) -> StalledStream:
        return self

    def __exit__(self, *error: object) -> None:
        self._ends.close()

    def lines(self) -> Iterator[str]:
        """Resume reading, and yield the lines after the filler until the process has exited."""
        self._writer.close()
        with contextlib.suppress(OSError):  # a terminal ends with EIO
            yield from filter(None, map(str.strip, self._reader))
