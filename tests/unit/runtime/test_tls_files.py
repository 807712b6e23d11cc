"""Empty TLS files never weaken a running process, and `serve --check` finds unusable files beforehand."""

from __future__ import annotations

import ssl
from pathlib import Path

import pytest

from raftcoord.runtime.clock import MonotonicClock
from raftcoord.runtime.tls import Certificate, TlsFiles
from raftcoord.server.__main__ import main
from tests.support.certificates import sign

CA = sign("ca", 900)


@pytest.fixture
def files(tmp_path: Path) -> TlsFiles:
    (tmp_path / "ca").write_bytes(CA.pem)
    return TlsFiles(*sign("r1", 90, CA).write(tmp_path).values(), str(tmp_path / "ca"))


@pytest.mark.parametrize("emptied", ["cert", "key", "ca"])
async def test_emptied_file_keeps_previous_files(files: TlsFiles, tmp_path: Path, emptied: str) -> None:
    in_use, used_later = Certificate(files, MonotonicClock()), Certificate(files, MonotonicClock())
    in_use.load()
    (tmp_path / emptied).write_bytes(b"")
    for certificate in (in_use, used_later):
        await certificate.ensure_loaded()
        assert certificate.server_context().verify_mode == ssl.CERT_REQUIRED
        assert [each.setting for each in certificate.expiries()] == ["tls_cert", "tls_ca"]
        assert certificate.problem.endswith(f"{emptied} is empty")


def test_empty_ca_at_startup_loads_with_warning(files: TlsFiles, caplog: pytest.LogCaptureFixture) -> None:
    Path(files.ca).write_bytes(b"")
    certificate = Certificate(files, MonotonicClock())
    certificate.load()
    certificate.log_startup_warnings()
    assert "ca is empty, so peer certificates are not verified" in caplog.text


@pytest.mark.parametrize(
    ("change", "code", "message"),
    [
        (lambda path: None, 0, "The configuration of r1 is valid"),
        (lambda path: sign("r1", 5.5, CA).write(path), 0, "warning: the certificate expires in 5 days"),
        (lambda path: sign("r1", -1, CA).write(path), 2, "has expired"),
        (lambda path: sign("r1", 90, sign("other", 90)).write(path), 2, "would reject the certificate"),
        (lambda path: (path / "cert").write_bytes(sign("r1", 90, CA).pem), 2, "cannot load"),
        (lambda path: (path / "cert").write_bytes(b""), 2, "cert is empty"),
        (lambda path: (path / "ca").write_bytes(b""), 2, "ca is empty"),
        (lambda path: (path / "key").unlink(), 2, "No such file"),
        (lambda path: (path / "config").write_text("nmae = 'r1'"), 2, "nmae"),
    ],
)
def test_serve_check(files, tmp_path, capsys, change, code, message):
    (tmp_path / "config").write_text(
        f"name = 'r1'\ndata_dir = '{tmp_path / 'data'}'\n"
        f"tls_cert = '{files.cert}'\ntls_key = '{files.key}'\ntls_ca = '{files.ca}'\n"
    )
    change(tmp_path)
    assert main(["--config", str(tmp_path / "config"), "--check"]) == code
    assert message in "".join(capsys.readouterr())
    assert not (tmp_path / "data").exists()


@pytest.mark.parametrize(
    ("create", "warns"), [(Path.mkdir, False), (Path.touch, True), (lambda path: None, True)]
)
def test_serve_check_warns_of_missing_backup_dir(tmp_path, capsys, create, warns):
    backups = tmp_path / "backups"
    create(backups)
    assert main(["--name=r1", f"--data-dir={tmp_path / 'data'}", f"--backup-dir={backups}", "--check"]) == 0
    assert (f"warning: backup_dir: {backups} " in capsys.readouterr().err) == warns
