"""The current code opens what every published release stored."""

# ruff: noqa: S301 - the pickles are in this repository

import asyncio
import contextlib
import pickle
import pkgutil
import subprocess
import sys

import msgspec
import pytest

import raftcoord
from jepsen_tests.releases import PREVIOUS, PUBLISHED, ROOT
from raftcoord import Client, LocalCluster, Lock, Queue, Sub, Variable
from raftcoord.backup.backup_file import open_backup
from raftcoord.backup.offline_reader import read_data_directory
from raftcoord.backup.restore import restore
from raftcoord.machine import Machine
from raftcoord.objects.kinds import KINDS
from raftcoord.objects.queue.operations import Size
from raftcoord.objects.variable.operations import Get
from raftcoord.protocol.values import pack_name, unpack_value
from raftcoord.protocol.versions import OLDEST_SERVED_VERSION
from raftcoord.runtime import RealDisk
from raftcoord.storage.snapshot.file_format import read_chunks
from tests.compatibility.record_release import run_recorder
from tests.compatibility.release_records import read_packed
from tests.compatibility.stored_data import DATA_DIR, HANDLES, LATE_NAME, NAME, SETTINGS, VALUE
from tests.support.gateway_process import GatewayProcess

CURRENT = "current"  # shows that the next release can be recorded
# In a subprocess, because importing the integration patches Celery.
RECEIVE_TASK = """
import sys, celery, raftcoord.celery
with celery.Celery(broker=f"raftcoord://{sys.argv[1]}").connection() as connection:
    message = connection.default_channel.basic_get("celery", no_ack=True)
    print(message.headers["task"], message.headers["id"], *message.decode()[:2])
"""


@pytest.fixture(
    scope="module",
    params=[
        pytest.param(release, marks=() if release == PREVIOUS else pytest.mark.slow)
        for release in (*PUBLISHED, CURRENT)
    ],
)
def stored(request):
    if request.param == CURRENT:
        return msgspec.msgpack.decode(run_recorder(ROOT, "data.msgpack.xz"))
    return read_packed(request.param, "data")


@pytest.fixture(scope="module")
def address(stored, tmp_path_factory):
    """A replica that runs on the stored data directory."""
    directory = tmp_path_factory.mktemp("released")
    for name, data in stored["files"].items():
        (file := directory / DATA_DIR / name).parent.mkdir(parents=True, exist_ok=True)
        file.write_bytes(data)
    offline = read_data_directory(RealDisk(), str(directory / DATA_DIR))
    assert not offline.defects
    assert offline.snapshot_index
    with LocalCluster(1, directory, **SETTINGS) as cluster:
        yield cluster.address


def values_of(name):
    return [Variable(name).get(timeout=0), Queue(name).get(timeout=0), Sub(name, "start").get(timeout=60)]


def test_released_data_directory_has_every_write(stored, address):
    if "lease" in stored:
        check_http_strings(stored, address)  # first, because the session expires after a minute
    with Client(address):
        assert values_of(NAME) == values_of(LATE_NAME) == [VALUE] * 3
    if "celery" in stored:
        received = subprocess.check_output([sys.executable, "-c", RECEIVE_TASK, address], text=True)
        assert received == "add task-1 [1] {'to': 2}\n"


def check_http_strings(stored, address):
    with Client(address), GatewayProcess(address) as gateway:
        if "session" in stored:
            for sequence in (1, 2):  # the first is a retry
                gateway.ok("variable/add", {"name": "hits", "once": f"{stored['session']}.{sequence}.0"})
                assert Variable("hits").get() == sequence
        assert Lock("http").locked()
        gateway.ok("lease/release", {"lease": stored["lease"]})
        assert not Lock("http").locked()


def test_released_backup_restores(stored, tmp_path):
    """No replica starts here, because it would contact the recorded cluster's ports."""
    (backup := tmp_path / "backup").write_bytes(stored["backup"])
    with open_backup(str(backup)) as opened:  # this machine's clock may be behind the recorder's
        now_ms = opened.info.taken_at_ms + 60_000
    restore(str(backup), str(tmp_path / "data"), "r1", now_ms=now_ms)
    (snapshot,), machine = tmp_path.rglob("*.snap"), Machine(KINDS)
    with contextlib.closing(RealDisk().open(str(snapshot))) as file:
        machine.restore(read_chunks(file))
    assert machine.version >= OLDEST_SERVED_VERSION
    assert unpack_value(machine.query(Get(pack_name(NAME)))[1][0]) == VALUE
    assert [machine.query(Size(pack_name(name)))[1] for name in (NAME, LATE_NAME)] == [1, 0]


def test_released_pickles_load(stored, address):
    command = [sys.executable, "-c", f"import {__name__} as tests; tests.check_pickles()"]
    assert len(address) == len(stored["address"]), "a pickle stores the length of each string"
    pickles = {
        path: data.replace(stored["address"].encode(), address.encode())
        for path, data in stored["pickles"].items()
    }
    subprocess.run(command, input=msgspec.msgpack.encode(pickles), cwd=ROOT, check=True)


def check_pickles():
    """Load the pickles on standard input. They open clients that last until the process exits."""
    pickles = msgspec.msgpack.decode(sys.stdin.buffer.read())

    async def load_in_asyncio(data):
        return pickle.loads(data)

    for path, data in pickles.items():
        loaded = asyncio.run(load_in_asyncio(data)) if ".aio:" in path else pickle.loads(data)
        assert type(loaded) is pkgutil.resolve_name(path), path
        if isinstance(loaded, Exception):
            assert "it failed" in str(loaded), path
        elif "name" in HANDLES.get(path.partition(":")[2], ()):
            assert loaded.name == NAME, path
    assert pickle.loads(pickles["raftcoord:Variable"]).get(timeout=60) == VALUE


@pytest.mark.parametrize("release", [*PUBLISHED, pytest.param(CURRENT, marks=pytest.mark.slow)])
def test_errors_load_as_calls_raised_them(release):
    if release == CURRENT:
        errors = msgspec.msgpack.decode(run_recorder(ROOT, "errors.msgpack.xz"))
    else:
        errors = read_packed(release, "errors")
    assert "write after the session ended" in errors
    for call, recorded in errors.items():
        assert b"tblib" not in recorded["pickle"], call  # see `plain_pickle`
        error = pickle.loads(recorded["pickle"])
        assert all(isinstance(error, getattr(raftcoord, base)) for base in recorded["bases"]), call
        assert str(error) == recorded["text"], call
        assert {name: repr(getattr(error, name)) for name in recorded["attributes"]} == recorded["attributes"]


def test_unsent_fenced_write_of_0_6_0_is_not_applied():
    recorded = read_packed("0.6.0", "errors")["write after the session ended"]
    assert pickle.loads(recorded["pickle"]).applied == "no"
