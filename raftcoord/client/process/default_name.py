"""The name of a client that was given none: `program@host:pid-id`, such as `app.py@web1:4711-9f3c01ab`.

Invariants:
  1. No two clients get the same name, because applications test `election.leader() == client.name`. The id
     is random: a counter would repeat in containers that share a host name and pid 1, and after a restart.
  2. A name has no slash, because applications use it as one segment of an object name or a file path.
"""

import os
import re
import socket
import sys
from typing import Final

from raftcoord.protocol.sessions import CLIENT_NAME_BYTES_MAX, HOST_CHARS_MAX, Origin

PATTERN: Final = re.compile(r".*@(?P<host>[^@]+):(?P<pid>[0-9]+)-[0-9a-f]{8}")

_worker: str | None = None


def set_worker(name: str) -> None:
    """Use a worker's name as the program's, for the clients that this process and its forks create."""
    global _worker
    _worker = name


def generate(program: str | None = None) -> str:
    """Return a new client name. A long program or host name is truncated, but never the pid or the id."""
    suffix = f":{os.getpid()}-{os.urandom(4).hex()}"
    free_bytes = CLIENT_NAME_BYTES_MAX - len(suffix) - len("@")
    host = _truncate(socket.gethostname(), free_bytes * 2 // 3)
    program = (program or _worker or _program()).rpartition("://")[2]  # a Dask worker's name may be its URL
    return f"{_truncate(program, free_bytes - len(host.encode()))}@{host}{suffix}".replace("/", "_")


def origin_for(name: str) -> Origin | None:
    """Return the host and process for a session to record; None if the client's `name` shows them."""
    host, pid = socket.gethostname(), os.getpid()
    if (default := PATTERN.fullmatch(name)) and default["pid"] == str(pid):
        return None
    return Origin(re.sub("[^!-~]", "?", host[:HOST_CHARS_MAX]) or "?", pid)


def _program() -> str:
    directory, script = os.path.split(next(iter(getattr(sys, "argv", ())), ""))
    if script == "__main__.py":  # python -m package
        script = os.path.basename(directory)
    return "python" if script in ("", "-", "-c", "-m") else script


def _truncate(text: str, bytes_max: int) -> str:
    return text.encode(errors="replace")[:bytes_max].decode(errors="ignore")
