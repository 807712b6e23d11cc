"""Emulates macOS by removing what it lacks before raftcoord is imported.

`python other_systems.py darwin PROGRAM…` runs a program as if on macOS. The typeshed stubs bundled with mypy
determine which names to remove. APIs that exist only on macOS are not tested. Behavior that differs is
emulated from the source code of macOS, where raftcoord relies on it.
"""

import array
import ast
import errno
import fcntl
import importlib
import os
import runpy
import select
import socket
import stat
import sys
import termios
import time
from collections.abc import Iterable, Iterator
from importlib.util import find_spec
from pathlib import Path
from types import SimpleNamespace
from typing import Any

# Third-party and standard modules that inspect the platform at import time.
IMPORTED_BEFORE = """
    asyncio click multiprocessing.reduction rich.console socket subprocess tempfile urllib.request
    uuid zoneinfo
"""
MODULES = "errno fcntl mmap os resource select signal socket termios time"
# The host's standard library needs these names. Removing `time.tzset` is left to the program under test.
KEPT = {
    "os": {"O_TMPFILE", "_clearenv"},  # `os.environ.clear` calls the second
    "select": {"EPOLLIN", "EPOLLOUT", "POLLIN", "POLLOUT"},
    "socket": {"AF_UNIX"},
    "time": {"tzset"},
}


def _defined(statements: Iterable[ast.stmt], known: dict[str, Any]) -> Iterator[str]:
    """Yield the names that a module's stub defines on a platform."""
    for each in statements:
        match each:
            case ast.If():
                is_so = eval(compile(ast.Expression(each.test), "types", "eval"), known)
                yield from _defined(each.body if is_so else each.orelse, known)
            case ast.FunctionDef() | ast.ClassDef():
                yield each.name
            case ast.AnnAssign(target=ast.Name(name)):
                yield name
            case ast.Assign(targets=[ast.Name(name)]):
                yield name
            case ast.ImportFrom():
                yield from (alias.asname or alias.name for alias in each.names)


def lacking(module: str, system: str) -> set[str]:
    """Return the names that `module` has on Linux but not on `system`."""
    (mypy,) = find_spec("mypy").submodule_search_locations  # type: ignore[union-attr,misc]
    path = Path(mypy, "typeshed", "stdlib", module)
    path = path / "__init__.pyi" if path.is_dir() else path.with_suffix(".pyi")
    statements = ast.parse(path.read_text("utf-8")).body
    on_linux, there = (
        set(_defined(statements, {"sys": SimpleNamespace(platform=name, version_info=sys.version_info)}))
        for name in ("linux", system)
    )
    return on_linux - there


def _refuse_proc(event: str, arguments: tuple[Any, ...]) -> None:
    if event in ("open", "os.listdir", "os.scandir") and f"{arguments[0]}/".startswith("/proc/"):
        caller = sys._getframe(1).f_globals.get("__name__", "")
        if not caller.startswith("psutil."):  # it has another backend on each system
            raise FileNotFoundError(2, "there is no /proc on this system", arguments[0])


def _refuse_what_macos_lacks(event: str, arguments: tuple[Any, ...]) -> None:
    """Emulate macOS, which has no /dev/full, and only one IPv4 loopback address."""
    if event == "open" and str(arguments[0]) == "/dev/full":
        raise PermissionError(errno.EPERM, os.strerror(errno.EPERM), arguments[0])
    if event == "socket.bind" and isinstance(address := arguments[1], tuple):
        host = str(address[0])
        if host.startswith("127.") and host != "127.0.0.1":
            raise OSError(errno.EADDRNOTAVAIL, os.strerror(errno.EADDRNOTAVAIL))


def _emulate_xnu_pipes() -> None:
    """Emulate XNU for the write end of a pipe: see its `pipe_ioctl`, `pipe_stat` and `poll_nocancel`."""
    ioctl, fstat, poll = fcntl.ioctl, os.fstat, select.poll

    def unread_bytes(descriptor: int) -> int:
        with_reader = poll()
        with_reader.register(descriptor, 0)
        if with_reader.poll(0):
            return 0  # closing the read end discards the buffer
        count = array.array("i", [0])
        ioctl(descriptor, termios.FIONREAD, count)
        return count[0]

    def own_buffer(descriptor: Any, request: int, argument: Any = 0, *rest: Any) -> Any:
        if request != termios.FIONREAD:
            return ioctl(descriptor, request, argument, *rest)
        argument[0] = 0  # the write end never has data to read
        return 0

    def with_size(descriptor: int) -> Any:
        found = fstat(descriptor)
        if not stat.S_ISFIFO(found.st_mode):
            return found
        return SimpleNamespace(st_mode=found.st_mode, st_size=unread_bytes(descriptor))

    class Poll:
        """Reports nothing for files that were registered with an empty event mask."""

        def __init__(self) -> None:
            self._poll, self._is_watching = poll(), False

        def register(self, descriptor: Any, events: int) -> None:
            if events:
                self._is_watching = True
                self._poll.register(descriptor, events)

        def poll(self, wait_ms: float | None = None) -> list[tuple[int, int]]:
            if not self._is_watching:
                time.sleep(1e6 if wait_ms is None else wait_ms / 1000)
            return self._poll.poll(wait_ms)

    fcntl.ioctl, os.fstat, select.poll = own_buffer, with_size, Poll  # type: ignore[assignment,misc]


def _refuse_options_of_closed_sockets() -> None:
    """Reject socket options once the peer has closed the connection, as XNU's `sosetoptlock` does."""
    set_option = socket.socket.setsockopt

    def setsockopt(self: socket.socket, level: int, name: int, *value: Any) -> None:
        if level == socket.IPPROTO_TCP and self.getsockopt(level, 11, 1)[0] == 7:  # TCP_INFO, TCP_CLOSE
            raise OSError(errno.EINVAL, os.strerror(errno.EINVAL))
        set_option(self, level, name, *value)

    socket.socket.setsockopt = setsockopt  # type: ignore[assignment,method-assign]


def become(system: str) -> None:
    """Remove what `system` lacks, and emulate its differences in behavior."""
    for name in IMPORTED_BEFORE.split():
        importlib.import_module(name)
    _emulate_xnu_pipes()
    _refuse_options_of_closed_sockets()
    sys.addaudithook(_refuse_what_macos_lacks)
    for module in MODULES.split():
        there = importlib.import_module(module)
        for name in lacking(module, system) - KEPT.get(module, set()):
            if hasattr(there, name):
                delattr(there, name)
        if hasattr(there, "__all__"):  # gevent copies every name in it
            there.__all__ = [name for name in there.__all__ if hasattr(there, name)]
    os.process_cpu_count = os.cpu_count  # as `os` defines it without `sched_getaffinity`
    sys.platform = system
    sys.addaudithook(_refuse_proc)


if __name__ == "__main__":
    become(sys.argv[1])
    sys.argv = sys.argv[2:]
    runpy.run_path(sys.argv[0], run_name="__main__")
