"""Operator warnings about expiring certificates, slow disks and missing backups."""

import asyncio
from pathlib import Path
from typing import Any

import pytest
from prometheus_client import generate_latest

from raftcoord.protocol.errors import Code
from raftcoord.runtime.certificate_expiry import chain_validities
from raftcoord.runtime.tls import CertificateExpiry
from raftcoord.server.auth.audit import audit_logger
from raftcoord.server.auth.audit_file import configure_audit_log
from raftcoord.server.health import operator_warnings
from raftcoord.server.health.operator_warnings import DAY_S, OperatorWarnings, log_warnings
from raftcoord.server.leader.auto_backup import POLL_EVERY_S, RETRY_S, AutoBackup, BackupFailed
from raftcoord.server.ops.prometheus import make_registry
from raftcoord.server.replica import ReplicaServer
from tests.support.autojump_loop import let_pass
from tests.support.certificates import NOW, sign
from tests.support.server_harness import RawClient, serving


def days_left(cert: bytes, ca: bytes) -> tuple[int | None, ...]:
    ends = (min(file)[0] if file else None for file in chain_validities(cert, ca))
    return tuple(None if end is None else round((end - NOW.timestamp()) / DAY_S) for end in ends)


def test_ca_expiry_considers_only_chain_of_own_certificate() -> None:
    root = sign("root", 700)
    renewed, between = sign("root", 900, key=root.key), sign("between", 300, root)
    own, another = sign("r1", 90, between), sign("another", 3)
    assert days_left(own.pem, b"") == (90, None)
    assert days_left(own.pem + between.pem, another.pem + root.pem) == (90, 700)
    assert days_left(own.pem, between.pem + root.pem) == (90, 300)
    assert days_left(own.pem + between.pem, root.pem + renewed.pem) == (90, 900)
    short = sign("between", 20, root)
    assert days_left(sign("r1", 90, short).pem + short.pem, root.pem) == (20, 700)
    assert days_left(another.pem, another.pem) == (3, 3)
    assert days_left(own.pem, another.pem + b"\n# comment\n" + sign("b", 5).pem) == (90, 5)
    broken = b"-----BEGIN CERTIFICATE-----\nAAAA\n-----END CERTIFICATE-----\n"
    assert days_left(own.pem, broken + root.pem) == (90, 700)


async def warnings_of(server: ReplicaServer) -> list[str]:
    """Return the warnings in a replica's status."""
    observer = await RawClient.observer(server)
    _, code, status = await observer.ask([-1, "status"])
    assert code == Code.OK
    observer.writer.close()
    found: list[str] = status["warnings"]
    return found


async def test_expiring_certificate_warning_clears_after_renewal(tmp_path: Path) -> None:
    ca = sign("ca", 20)
    (tmp_path / "ca").write_bytes(ca.pem)
    files = sign("r1", 5.5, ca).write(tmp_path)
    async with serving(tmp_path, **files, tls_ca=str(tmp_path / "ca")) as server:
        registry = make_registry(server.observe, str(tmp_path))

        def left_days(setting: str) -> float:
            left_s = registry.get_sample_value("raftcoord_certificate_left_seconds", {"setting": setting})
            assert left_s is not None
            return left_s / DAY_S

        certificate, ca_warning = await warnings_of(server)
        assert certificate.startswith(f"the certificate expires in 5 days (tls_cert = {files['tls_cert']})")
        assert ca_warning.startswith(f"the CA certificate expires in 19 days (tls_ca = {tmp_path / 'ca'})")
        assert 5.4 < left_days("tls_cert") < 5.6
        assert 19.9 < left_days("tls_ca") <= 20

        sign("r1", -2.5, ca).write(tmp_path)
        await let_pass(2)
        assert (await warnings_of(server))[0].startswith("the certificate expired 2 days ago")
        assert left_days("tls_cert") < -2.4

        later = sign("ca", 300, key=ca.key)
        (tmp_path / "ca").write_bytes(later.pem)
        sign("r1", 90, later).write(tmp_path)
        await let_pass(2)
        assert await warnings_of(server) == []
        assert left_days("tls_cert") > 89

        (tmp_path / "key").write_bytes(b"half a k")
        await let_pass(2)
        (unused,) = await warnings_of(server)
        assert "cannot load tls_cert, tls_key and tls_ca" in unused
        assert left_days("tls_cert") > 89


@pytest.mark.parametrize("changed", ["cert", "ca"])
async def test_reloaded_files_that_peers_reject_warn_each_time(
    tmp_path: Path, caplog: pytest.LogCaptureFixture, changed: str
) -> None:
    ca, ca_file = sign("ca", 900), tmp_path / "ca"
    ca_file.write_bytes(ca.pem)
    async with serving(tmp_path, **sign("r1", 90, ca).write(tmp_path), tls_ca=str(ca_file)) as server:
        assert await warnings_of(server) == []
        for count in (1, 2):
            other = sign(f"ca {count}", 900)
            if changed == "cert":
                sign("r1", 90, other).write(tmp_path)
            else:
                ca_file.write_bytes(other.pem)
            for _ in range(2):
                await let_pass(2)
                (warning,) = await warnings_of(server)
                assert f"a peer would reject the certificate in {tmp_path / 'cert'}" in warning
            assert server.operator_warnings().failing_tasks()["tls_reload"]
            ca_file.write_bytes(ca.pem + other.pem)
            await let_pass(2)
            assert await warnings_of(server) == []
            assert caplog.text.count("tls_certificate_rejected ") == count


async def test_replica_that_trusts_only_ca_of_its_peers_renews_without_warning(tmp_path: Path) -> None:
    own_ca, ca_file = sign("own", 900), tmp_path / "ca"
    ca_file.write_bytes(sign("peers", 900).pem)
    async with serving(tmp_path, **sign("r1", 90, own_ca).write(tmp_path), tls_ca=str(ca_file)) as server:
        assert await warnings_of(server) == []
        sign("r1", 90, own_ca).write(tmp_path)
        await let_pass(2)
        assert await warnings_of(server) == []


async def test_status_warns_when_certificate_file_is_missing(tmp_path: Path) -> None:
    files = sign("r1", 90).write(tmp_path)
    async with serving(tmp_path, **files) as server:
        (tmp_path / "cert").unlink()
        (unused,) = await warnings_of(server)
        assert f"tls_ca: {tmp_path}" in unused
        assert ": No such file" in unused


@pytest.mark.parametrize("file", ["cert", "ca"])
async def test_status_warns_about_emptied_tls_file(tmp_path: Path, file: str) -> None:
    own = sign("r1", 90)
    (tmp_path / "ca").write_bytes(own.pem)
    files = own.write(tmp_path)
    async with serving(tmp_path, **files, tls_ca=str(tmp_path / "ca")) as server:
        assert await warnings_of(server) == []
        (tmp_path / file).write_bytes(b"")
        await let_pass(2)
        (warning,) = await warnings_of(server)
        assert f"{file} is empty. The previous files stay in use" in warning


async def test_self_generated_certificate_has_no_expiry_warning(tmp_path: Path) -> None:
    async with serving(tmp_path) as server:
        assert await warnings_of(server) == []
        assert "certificate_left_seconds{" not in generate_latest(make_registry(server.observe, "")).decode()


@pytest.mark.slow
async def test_operator_warning_is_logged_immediately_and_then_daily(
    caplog: pytest.LogCaptureFixture,
) -> None:
    loop = asyncio.get_running_loop()
    began = loop.time()

    def facts() -> OperatorWarnings | None:
        now_s = loop.time() - began
        certificates = (
            CertificateExpiry("tls_cert", "cert", 32.5 * DAY_S),
            CertificateExpiry("tls_ca", "ca", 900 * DAY_S),
        )
        return OperatorWarnings(now_s=now_s, certificates=certificates) if now_s < 35 * DAY_S else None

    await log_warnings(facts)
    texts = [record.getMessage() for record in caplog.records if "needs_care" in record.getMessage()]
    assert len(texts) == 30 + 3
    assert "expires in 29 days" in texts[0]
    assert "expires in 23 hours" in texts[29]
    assert "expired" in texts[30]


@pytest.fixture
def _backups_are_soon_old(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(
        operator_warnings, "BACKUP_WARNING_S", 180
    )  # simulating whole days would take seconds each


@pytest.mark.usefixtures("_backups_are_soon_old")
async def test_status_warns_when_backup_is_missing_or_old(tmp_path: Path) -> None:
    async with serving(tmp_path) as server:
        await let_pass(150)
        assert await warnings_of(server) == []
        await let_pass(50)
        (never,) = await warnings_of(server)
        assert never.startswith("no backup was taken in 3 minutes")
        observer = await RawClient.observer(server)
        assert await observer.ask([-1, "backup_taken", 5000]) == [-1, Code.OK, None]
        assert await warnings_of(server) == []
        await let_pass(200)
        (old,) = await warnings_of(server)
        assert old.startswith("the latest backup is 3 minutes old")


@pytest.mark.usefixtures("_backups_are_soon_old")
async def test_local_cluster_has_no_backup_warning(tmp_path: Path) -> None:
    async with serving(tmp_path) as server:
        server._ends_with_owner = True
        await let_pass(200)
        assert await warnings_of(server) == []


async def test_scheduled_backup_failure_warns_until_backup_succeeds(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    outcomes: list[Any] = [BackupFailed("no space")] * 3 + [{"ago_s": 0}]

    async def run_process(*arguments: object) -> Any:  # a real process does not follow virtual time
        if isinstance(outcome := outcomes.pop(0), BackupFailed):
            raise outcome
        return outcome

    monkeypatch.setattr(AutoBackup, "_run_process", run_process)
    async with serving(tmp_path, backup_dir=str(tmp_path / "backups")) as server:
        registry = make_registry(server.observe, str(tmp_path))
        await let_pass(POLL_EVERY_S + 1)
        assert await warnings_of(server) == [
            "the scheduled backup failed: no space. The leader keeps retrying"
        ]
        await let_pass(3 * RETRY_S)
        assert "failed 3 times in a row: no space" in (await warnings_of(server))[0]
        assert registry.get_sample_value("raftcoord_backup_failures") == 3
        await let_pass(4 * RETRY_S)
        assert await warnings_of(server) == []
        assert registry.get_sample_value("raftcoord_backup_failures") == 0


async def test_only_finished_forked_copies_show_in_status_and_metrics(tmp_path: Path) -> None:
    async with serving(tmp_path) as server:
        registry = make_registry(server.observe, str(tmp_path))

        async def reported() -> tuple[int, float | None]:
            gauge = registry.get_sample_value("raftcoord_rollback_evidence", {"source": "forked_copy"})
            return len(await warnings_of(server)), gauge

        for name in ("forked-1", "forked-2"):
            (tmp_path / "data" / name).mkdir()
            assert await reported() == (0, 0)
            (tmp_path / "data" / name / "identity").touch()
            assert await reported() == (1, 1)
            (tmp_path / "data" / name).rename(tmp_path / name)
            assert await reported() == (0, 0)


async def test_unwritable_audit_log_shows_in_status_and_metrics(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    for attribute in ("handlers", "propagate", "level"):
        monkeypatch.setattr(audit_logger, attribute, getattr(audit_logger, attribute))
    configure_audit_log(str(tmp_path / "audit"))
    async with serving(tmp_path) as server:
        registry = make_registry(server.observe, str(tmp_path))
        audit_logger.info("%s", {"event": "denied"})
        (warning,) = await warnings_of(server)
        assert warning.startswith("the audit log cannot be written ([Errno 2] No such file")
        assert registry.get_sample_value("raftcoord_task_failing", {"task": "audit_log"}) == 1
        (tmp_path / "audit").mkdir()
        audit_logger.info("%s", {"event": "denied"})
        assert await warnings_of(server) == []
    for handler in audit_logger.handlers:
        handler.close()


@pytest.mark.parametrize(
    ("facts", "text"),
    [
        ({"has_lost_log_end": True}, "the latest writes before this start may be missing"),
        ({"forked_copy_error": "no space"}, "cannot save the original history (no space)"),
        ({"unrepaired": "a: bad checksum"}, "not been repaired (a: bad checksum)"),
        ({"backups": operator_warnings.BackupHealth(retention_error="busy")}, "were not removed: busy"),
    ],
)
def test_operator_warning_states_cause_in_first_sentence(facts: dict[str, Any], text: str) -> None:
    (warning,) = OperatorWarnings(**facts).warnings().values()
    assert text in warning.partition(". ")[0]
