"""The name of a client that was given none: `program@host:pid`. All such clients of a process share it."""

from __future__ import annotations

import os
import socket
import sys

from raftcoord.protocol.sessions import CLIENT_NAME_BYTES_MAX

_worker: str | None = None


def set_worker(name: str) -> None:
    """Use a worker's name as the program's, for the clients that this process and its forks create."""
    global _worker
    _worker = name


def generate(program: str | None = None) -> str:
    """Return this process's client name. A long program or host name is truncated, but never the pid."""
    pid = f":{os.getpid()}"
    free_bytes = CLIENT_NAME_BYTES_MAX - len(pid) - len("@")
    host = _truncate(socket.gethostname(), free_bytes * 2 // 3)
    return f"{_truncate(program or _worker or _program(), free_bytes - len(host.encode()))}@{host}{pid}"


def _program() -> str:
    directory, script = os.path.split(next(iter(getattr(sys, "argv", ())), ""))
    if script == "__main__.py":  # python -m package
        script = os.path.basename(directory)
    return "python" if script in ("", "-", "-c", "-m") else script


def _truncate(text: str, bytes_max: int) -> str:
    return text.encode(errors="replace")[:bytes_max].decode(errors="ignore")
