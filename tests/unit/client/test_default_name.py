"""The name of an unnamed client."""

import os
import socket
import sys

import pytest

from raftcoord import aio
from raftcoord.client import default_name, forking
from raftcoord.protocol.sessions import CLIENT_NAME_BYTES_MAX


@pytest.mark.parametrize("text", ["x" * 300, "é" * 300, "\udc80" * 300], ids=["ascii", "wide", "surrogate"])
def test_long_default_name_keeps_pid(monkeypatch: pytest.MonkeyPatch, text: str) -> None:
    monkeypatch.setattr(sys, "argv", [text])
    monkeypatch.setattr(socket, "gethostname", lambda: text)
    assert len(default_name.generate().encode()) <= CLIENT_NAME_BYTES_MAX
    assert default_name.generate().endswith(f":{os.getpid()}")


async def test_only_default_name_is_renewed_after_fork(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(sys, "argv", ["/srv/app/__main__.py"])
    monkeypatch.setattr(socket, "gethostname", lambda: "web1")
    clients = [aio.Client("127.0.0.1:1", name=name, set_as_default=False) for name in (None, "mine")]
    assert clients[0].name == f"app@web1:{os.getpid()}"
    with monkeypatch.context() as child:
        child.setattr(forking, "current_generation", lambda: -1)
        child.setattr(os, "getpid", lambda: 7)
        assert [client.name for client in clients] == ["app@web1:7", "mine"]
    for client in clients:
        await client.close()
