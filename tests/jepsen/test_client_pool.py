"""The client pool tells the reaper about every process that has exited, because process ids are reused."""

import asyncio
import subprocess
import sys
from pathlib import Path
from types import SimpleNamespace
from typing import Any

import pytest

from jepsen_tests.clients import pool
from jepsen_tests.settings import Settings

pytestmark = pytest.mark.slow


@pytest.mark.parametrize(
    ("program", "timeout_s", "failures"),
    [("", 300, 0), ("exit(3)", 300, 1), ("import signal; signal.pause()", 0, 1)],
)
def test_jepsen_client_pool_unregisters_exited_process_from_reaper(
    program: str, timeout_s: float, failures: int, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(pool, "EXIT_TIMEOUT_S", timeout_s)
    process = subprocess.Popen([sys.executable, "-c", program])
    forgotten: list[int] = []
    lifeline: Any = SimpleNamespace(start=lambda *_, **__: process, forget=forgotten.append)
    cluster: Any = SimpleNamespace(address="", environment_for=lambda _: {})
    clients = pool.ClientPool(Settings(workload="register"), None, cluster, tmp_path, tmp_path, lifeline)
    asyncio.run(clients.final_read({}))
    assert forgotten == [process.pid]
    assert len(clients.failures) == failures
