"""With a CA, a replica's certificate that is not valid for both ends of a connection causes a warning."""

from __future__ import annotations

import subprocess
from pathlib import Path

import pytest

from raftcoord.runtime.clock import MonotonicClock
from raftcoord.runtime.tls import Certificate, TlsFiles


@pytest.mark.parametrize(("usage", "missing"), [("serverAuth", "clientAuth"), ("clientAuth", "serverAuth")])
def test_certificate_missing_key_usage_loads_with_warning(
    tmp_path: Path, caplog: pytest.LogCaptureFixture, usage: str, missing: str
) -> None:
    cert, key = str(tmp_path / "crt"), str(tmp_path / "key")

    def issue(usages: str) -> None:
        request = ["openssl", "req", "-x509", "-newkey", "ed25519", "-nodes", "-subj", "/CN=r1", "-addext"]
        files = ["-out", cert, "-keyout", key]
        subprocess.run([*request, f"extendedKeyUsage={usages}", *files], check=True, capture_output=True)

    mutual = Certificate(TlsFiles(cert, key, cert), MonotonicClock())
    issue("serverAuth,clientAuth")
    mutual.load()
    mutual.log_missing_usages()
    previous = mutual.server_context()
    issue(usage)
    without_ca = Certificate(TlsFiles(cert, key), MonotonicClock())
    without_ca.load()
    without_ca.log_missing_usages()
    assert not caplog.messages

    mutual.load()
    mutual.load()  # unchanged files cause no second warning
    assert mutual.server_context() is not previous
    (warning,) = caplog.messages
    assert warning.startswith("tls_key_usage_missing ")
    assert f"lacks {missing};" in warning
    assert "reissue" in warning

    at_startup = Certificate(TlsFiles(cert, key, cert), MonotonicClock())
    at_startup.load()
    at_startup.log_missing_usages()
    assert caplog.messages == [warning, warning]
