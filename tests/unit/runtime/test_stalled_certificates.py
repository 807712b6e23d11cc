"""Certificate files on a stalled mount block neither the event loop nor new connections."""

import asyncio
import threading
from pathlib import Path

import pytest

from raftcoord.runtime import tls
from raftcoord.runtime.tls import RELOAD_INTERVAL_S, Certificate, TlsFiles
from tests.support.autojump_loop import LoopClock
from tests.support.certificates import sign


class Mount:
    """Blocks each read of a private key while `is_up` is clear."""

    def __init__(self, directory: Path) -> None:
        self.files = TlsFiles(*sign("r1", 90, sign("ca", 900)).write(directory).values())
        self.is_up, self.readers = threading.Event(), []
        self.is_up.set()
        self._read = tls.read_pem_file

    def read(self, path: str) -> bytes:
        if path == self.files.key and not self.is_up.is_set():
            assert threading.current_thread() is not threading.main_thread()
            self.readers.append(threading.current_thread())
            self.is_up.wait()
        return self._read(path)

    def recover(self) -> None:
        self.is_up.set()
        for reader in self.readers:
            reader.join()


@pytest.fixture
def mount(tmp_path, monkeypatch):
    mount = Mount(tmp_path)
    monkeypatch.setattr(tls, "read_pem_file", mount.read)
    yield mount
    mount.recover()


@pytest.mark.parametrize("was_used", [True, False], ids=["reload", "first use"])
async def test_stalled_read_keeps_the_previous_files_and_warns(mount, tmp_path, caplog, was_used):
    at_startup = Certificate(mount.files, LoopClock())
    at_startup.load()
    expiries = at_startup.expiries()
    certificate = at_startup if was_used else Certificate(mount.files, LoopClock())
    mount.is_up.clear()
    assert certificate.expiries() == expiries
    assert not certificate.problem
    for _ in range(3):
        await asyncio.gather(certificate.ensure_loaded(), certificate.ensure_loaded())
        previous = certificate.server_context()
        await asyncio.sleep(RELOAD_INTERVAL_S)
    assert f"reading {mount.files.key} has stalled" in certificate.problem
    assert caplog.messages == [f"tls_files_not_used text={certificate.problem!r}"]

    mount.recover()
    assert len(mount.readers) == 1
    sign("r1", 30, sign("ca", 900)).write(tmp_path)
    await certificate.ensure_loaded()
    assert certificate.server_context() is not previous
    assert not certificate.problem


def test_connection_falls_back_on_previous_files_only_once_that_causes_a_warning():
    assert tls.READ_WAIT_S > RELOAD_INTERVAL_S


async def test_new_connection_waits_for_a_slow_read_while_the_loop_runs(mount, tmp_path, monkeypatch):
    monkeypatch.setattr(tls, "READ_WAIT_S", 60)
    certificate = Certificate(mount.files, LoopClock())
    previous = certificate.server_context()
    sign("r1", 30, sign("ca", 900)).write(tmp_path)
    await certificate.ensure_loaded()
    assert certificate.server_context() is previous  # no read is due yet
    await asyncio.sleep(RELOAD_INTERVAL_S)
    mount.is_up.clear()
    asyncio.get_running_loop().call_later(0.1, mount.is_up.set)
    await certificate.ensure_loaded()
    assert certificate.server_context() is not previous


async def test_files_are_read_directly_if_no_thread_can_start(mount, monkeypatch):
    def refuse(function):
        raise RuntimeError("can't start new thread")

    monkeypatch.setattr(tls, "start_thread", refuse)
    assert Certificate(mount.files, LoopClock()).expiries()
