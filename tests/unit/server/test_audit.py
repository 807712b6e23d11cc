"""Unauthenticated clients cannot flood the audit log, and no traffic rotates out admin entries."""

import json
import logging
from collections.abc import Iterator
from pathlib import Path
from typing import Any

import pytest

from raftcoord.server.auth import audit_file
from raftcoord.server.auth.audit import (
    AGGREGATES_MAX,
    AGGREGATION_WINDOW_S,
    ARGUMENTS_LENGTH_MAX,
    RECENT_DENIALS_MAX,
    Audit,
    audit_logger,
)
from raftcoord.server.auth.audit_file import ADMIN_FILE_NAME, FILE_NAME, configure_audit_log
from tests.support.autojump_loop import let_pass


@pytest.fixture
def written(caplog: pytest.LogCaptureFixture) -> list[Any]:
    caplog.set_level(logging.INFO, audit_logger.name)
    caplog.clear()

    class Entries(list[Any]):
        def __iter__(self) -> Iterator[Any]:
            return (record.args for record in caplog.records)

        def __len__(self) -> int:
            return len(caplog.records)

    return Entries()


def texts(directory: Path) -> dict[str, str]:
    return {path.name: path.read_text() for path in directory.iterdir()}


async def test_audit_log_aggregates_denials_per_host_and_reason_each_minute(written: list[Any]) -> None:
    audit = Audit()
    for port in range(1000):
        audit.record_denial("", f"a name at 10.0.0.{port % 2}", "connect", "a token")
        audit.record_denial("worker", f"10.0.0.1:{port}", "variable_set", "--write x")
        await let_pass(0.2)  # 200 s in total
    audit.close()
    counts: dict[tuple[str, str], list[int]] = {}
    for entry in written:
        counts.setdefault((entry["peer"].partition(":")[0], entry["missing"]), []).append(entry["count"])
    assert {key: sum(each) for key, each in counts.items()} == {
        ("a name at 10.0.0.0", "a token"): 500,
        ("a name at 10.0.0.1", "a token"): 500,
        ("10.0.0.1", "--write x"): 1000,
    }
    assert {len(each) for each in counts.values()} == {5}  # immediately, once a minute, and on close


async def test_audit_log_stays_bounded_under_denials_from_many_addresses(written: list[Any]) -> None:
    audit = Audit()
    for number in range(3000):
        audit.record_denial("", f"a name at [2001:db8::{number:x}]", "connect", "a token")
        audit.record_permissive_denial("", f"n{number} at 10.0.{number // 250}.{number % 250}", "a token")
    await let_pass(AGGREGATION_WINDOW_S + 1)
    assert len(written) <= AGGREGATES_MAX + 4
    assert sum(entry["count"] for entry in written) == 6000
    assert {entry["event"] for entry in written if entry["peer"] == "others"} == {"refused", "would_refuse"}
    assert len(audit.recent_denials) == RECENT_DENIALS_MAX


async def test_denial_flood_from_one_host_does_not_evict_other_denials() -> None:
    audit = Audit()
    audit.record_denial("worker", "10.0.0.1:5", "queue_put", "--write jobs")
    for number in range(3 * RECENT_DENIALS_MAX):
        audit.record_denial(f"stranger-{number}", f"10.0.0.2:{number}", "connect", "a token of this cluster")
    assert ("worker", "", "queue_put", "--write jobs") in audit.recent_denials
    audit.close()


async def test_audit_log_truncates_request_arguments(written: list[Any]) -> None:
    Audit().record_admin_request("ops", "10.0.0.1:5", "token_add", ["x" * 2 * ARGUMENTS_LENGTH_MAX], "ok")
    [entry] = written
    assert len(str(entry)) < 1000


async def test_admin_audit_entries_survive_rotation_by_denial_flood(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(audit_file, "FILE_BYTES_MAX", 2000)
    for name in ("handlers", "propagate", "level"):
        monkeypatch.setattr(audit_logger, name, getattr(audit_logger, name))
    configure_audit_log(str(tmp_path))
    audit = Audit(all_writes=True)
    audit.record_admin_request("ops", "10.0.0.1:5", "token_add", ["thief"], "ok")
    for number in range(1000):
        audit.record_denial("", f"10.0.0.{number}", "connect", "a token")
        await let_pass(AGGREGATION_WINDOW_S)
    audit.close()
    for handler in audit_logger.handlers:
        handler.close()
    files = texts(tmp_path)
    entry = json.loads(files.pop(ADMIN_FILE_NAME))
    assert (entry["event"], entry["request"], entry["arguments"]) == ("operator", "token_add", ["thief"])
    assert FILE_NAME in files
    assert "thief" not in "".join(files.values())  # rotated out of the main log
