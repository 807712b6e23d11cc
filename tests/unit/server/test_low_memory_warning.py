"""The startup warning about a memory limit below the minimum."""

import pytest

from raftcoord.server import startup_log

MIB = 2**20


@pytest.mark.parametrize(
    ("limit_bytes", "shown"), [(256 * MIB, 256), (512 * MIB - 1, 511), (512 * MIB, None)]
)
def test_only_a_limit_below_512_mib_is_reported(limit_bytes, shown, monkeypatch, caplog):
    monkeypatch.setattr(startup_log, "memory_bytes", lambda: limit_bytes)
    startup_log.warn_about_low_memory()
    expected = (
        f"memory_limit_low text='the memory limit is {shown} MiB, so this replica may be OOM-killed "
        "before the store reaches its quota. Give it at least 512 MiB'"
    )
    logged = [(record.levelname, record.getMessage()) for record in caplog.records]
    assert logged == ([("WARNING", expected)] if shown else [])
