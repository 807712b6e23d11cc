"""The name of an unnamed client."""

import os
import runpy
import socket
import sys

import pytest

from raftcoord import aio
from raftcoord.client.process import default_name, forking
from raftcoord.protocol.sessions import CLIENT_NAME_BYTES_MAX


@pytest.mark.parametrize("text", ["x" * 300, "é" * 300, "\udc80" * 300], ids=["ascii", "wide", "surrogate"])
def test_long_default_name_keeps_pid(monkeypatch: pytest.MonkeyPatch, text: str) -> None:
    monkeypatch.setattr(sys, "argv", [text])
    monkeypatch.setattr(socket, "gethostname", lambda: text)
    assert len(default_name.generate().encode()) <= CLIENT_NAME_BYTES_MAX
    assert f":{os.getpid()}-" in default_name.generate()


async def test_only_default_name_is_renewed_after_fork(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(sys, "argv", ["/srv/app/__main__.py"])
    monkeypatch.setattr(socket, "gethostname", lambda: "web1")
    clients = [aio.Client("127.0.0.1:1", name=name, set_as_default=False) for name in (None, "mine")]
    assert clients[0].name.startswith(f"app@web1:{os.getpid()}-")
    with monkeypatch.context() as child:
        child.setattr(forking, "current_generation", lambda: -1)
        child.setattr(os, "getpid", lambda: 7)
        renewed = clients[0].name
        assert renewed.startswith("app@web1:7-")
        assert [client.name for client in clients] == [renewed, "mine"]
    for client in clients:
        await client.close()


async def test_unnamed_clients_of_one_process_have_distinct_names() -> None:
    """Applications test `election.leader() == client.name`."""
    clients = [aio.Client("127.0.0.1:1", set_as_default=False) for _ in range(3)]
    assert len({client.name for client in clients}) == 3
    for client in clients:
        await client.close()


@pytest.mark.parametrize("worker", [None, "w1"])
def test_containers_with_the_same_host_name_and_pid_get_distinct_names(
    monkeypatch: pytest.MonkeyPatch, worker: str | None
) -> None:
    monkeypatch.setattr(os, "getpid", lambda: 1)
    first, second = (runpy.run_path(default_name.__file__)["generate"](worker) for _ in range(2))
    assert first != second


@pytest.mark.parametrize(("worker", "shown"), [("tcp://10.0.0.1:4000", "10.0.0.1:4000"), ("a/b", "a_b")])
def test_default_name_is_one_path_segment(worker: str, shown: str) -> None:
    """Applications put it in object names and file names. A Dask worker's default name is its URL."""
    assert default_name.generate(worker).startswith(f"{shown}@")


async def test_threads_that_renew_name_together_agree(monkeypatch: pytest.MonkeyPatch) -> None:
    client, generate, others = aio.Client("127.0.0.1:1", set_as_default=False), default_name.generate, []

    def generate_while_another_thread_does() -> str:
        child.setattr(default_name, "generate", generate)
        others.append(client.name)
        return generate()

    with monkeypatch.context() as child:
        child.setattr(forking, "current_generation", lambda: -1)
        child.setattr(default_name, "generate", generate_while_another_thread_does)
        assert [client.name] == others
    await client.close()
