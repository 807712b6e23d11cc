import contextlib
import os
import threading
from collections.abc import Iterator

import pytest

from raftcoord.cli import pipe_reader
from raftcoord.cli.pipe_reader import PipeReader


class Pipe:
    """Standard output as a pipe, together with its reader."""

    def __init__(self) -> None:
        self._end, own_end = os.pipe()
        self._stdout = os.fdopen(own_end, "w")
        with contextlib.redirect_stdout(self._stdout):
            self.reader = PipeReader()

    def print_line(self) -> None:
        print("item", file=self._stdout, flush=True)

    def read_line(self) -> None:
        os.read(self._end, 100)

    def has_unread(self) -> bool:
        return pipe_reader._unread_bytes(self._end) > 0

    def close(self) -> None:
        self._stdout.close()
        os.close(self._end)


@pytest.fixture
def pipe() -> Iterator[Pipe]:
    with contextlib.closing(Pipe()) as pipe:
        yield pipe


def test_pipe_wait_has_no_deadline_once_reader_has_read(pipe: Pipe, monkeypatch: pytest.MonkeyPatch) -> None:
    pipe.print_line()
    pipe.read_line()
    pipe.reader.wait_until_read()
    monkeypatch.setattr(pipe_reader, "_LAZY_READER_S", 0)
    pipe.print_line()
    program = threading.Timer(0.1, pipe.read_line)
    program.start()
    pipe.reader.wait_until_read()
    assert not pipe.has_unread()
    program.join()


def test_pipe_wait_gives_up_on_reader_that_never_reads(pipe: Pipe, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(pipe_reader, "_LAZY_READER_S", 0)
    pipe.print_line()
    pipe.reader.wait_until_read()
    assert pipe.has_unread()
