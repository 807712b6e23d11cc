"""The `raftcoord` command on Windows."""

import importlib
import json
import re
from urllib.request import urlopen

import pytest

import raftcoord
from raftcoord import Client, Queue, Variable
from raftcoord.cli.app import _MODULES
from tests.windows.processes import RAFTCOORD, WAIT_S, interrupt, read_until, run, running, serving

TEXT = "é 世界"


def test_all_commands_and_public_names_import():
    for name in dir(raftcoord):
        getattr(raftcoord, name)
    for module in set(_MODULES.values()):
        importlib.import_module(f"raftcoord.cli.commands.{module}")


def test_up_is_found_and_stops_on_ctrl_c(own_environment):
    with running(*RAFTCOORD, "up", "--replicas=1", "--port=0", env=own_environment) as up:
        found = re.search(r'^\$env:RAFTCOORD_ADDRESS = "(.+)"$', read_until(up, "Other users"), re.MULTILINE)
        assert found
        assert found[1] in run(*RAFTCOORD, "status", env=own_environment).stdout.decode()
        interrupt(up)


def test_pipes_keep_text(address):
    queue = (*RAFTCOORD, "--address", address, "queue")
    run(*queue, "put", "words", "--stdin", stdin=f"{TEXT}\r\n".encode())
    printed = run(*queue, "get", "words", "--raw").stdout
    assert printed == f"{TEXT}\n".encode()
    run(*queue, "put", "words", "--stdin", stdin=printed)
    with Client(address):
        assert Queue("words").get() == TEXT


@pytest.mark.slow
def test_lock_refuses_to_run_a_command(address):
    error = run(*RAFTCOORD, "--address", address, "lock", "x", "--", "cmd", code=1).stderr.decode()
    assert "only on Linux and macOS" in error
    assert "Traceback" not in error


def test_http_gateway_serves_and_stops_on_ctrl_c(address):
    with running(*RAFTCOORD, "http", "--address", address, "--listen=127.0.0.1:0") as gateway:
        url = read_until(gateway, "http://").split()[-1]
        body = json.dumps({"name": "posted", "value": TEXT}).encode()
        urlopen(f"{url}/v1/queue/put", body, WAIT_S).close()
        with Client(address):
            assert Queue("posted").get() == TEXT
        assert "http_draining" in interrupt(gateway)


@pytest.mark.slow
def test_ui_serves_and_stops_on_ctrl_c(address):
    with Client(address):
        Queue("shown").put(1)
    with running(*RAFTCOORD, "ui", "--address", address, "--no-browser") as ui:
        url = read_until(ui, "http://").split()[-1]
        for path, expected in (("", b"<html"), ("api/queues?contains=", b"shown")):
            with urlopen(url + path, timeout=WAIT_S) as response:
                assert expected in response.read()
        interrupt(ui)


@pytest.mark.slow
def test_backup_restore_serve_and_recover(address, tmp_path):
    backup, restored, recovered = (tmp_path / f"é {name}" for name in ("backup", "restored", "recovered"))
    for value in ("replaced", TEXT):
        with Client(address):
            Variable("saved").set(value)
        run(*RAFTCOORD, "backup", backup, "--address", address)
    assert b"intact" in run(*RAFTCOORD, "backup", "inspect", backup).stdout

    run(*RAFTCOORD, "restore", backup, "--data-dir", restored, "--name=r1")
    with serving(restored) as (replica, new_address):
        read_until(replica, "development")
        with Client(new_address, timeout=WAIT_S):
            Variable("added").set(Variable("saved").get())
        assert "stopped name=r1" in interrupt(replica)

    run(*RAFTCOORD, "recover", "--data-dir", restored, "--yes", "--to", recovered)
    with serving(recovered) as (_, new_address), Client(new_address, timeout=WAIT_S):
        assert Variable("added").get() == TEXT


def test_worker_refuses_to_run(address):
    error = run(*RAFTCOORD, "--address", address, "worker", "app:handle", "--queue", "jobs", code=1).stderr
    assert b"only on Linux and macOS" in error
    assert b"Traceback" not in error
