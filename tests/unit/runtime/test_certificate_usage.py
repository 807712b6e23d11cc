"""With a CA, a replica's certificate must be valid for both ends of a connection."""

from __future__ import annotations

import subprocess
from pathlib import Path

import pytest

from raftcoord.runtime.clock import MonotonicClock
from raftcoord.runtime.tls import Certificate, TlsError, TlsFiles


@pytest.mark.parametrize(("usage", "missing"), [("serverAuth", "clientAuth"), ("clientAuth", "serverAuth")])
def test_mutual_tls_needs_both_key_usages(tmp_path: Path, usage: str, missing: str) -> None:
    cert, key = str(tmp_path / "crt"), str(tmp_path / "key")

    def issue(usages: str) -> None:
        request = ["openssl", "req", "-x509", "-newkey", "ed25519", "-nodes", "-subj", "/CN=r1", "-addext"]
        files = ["-out", cert, "-keyout", key]
        subprocess.run([*request, f"extendedKeyUsage={usages}", *files], check=True, capture_output=True)

    mutual = Certificate(TlsFiles(cert, key, cert), MonotonicClock())
    issue("serverAuth,clientAuth")
    mutual.load()
    issue(usage)
    with pytest.raises(TlsError, match=f"lacks {missing};"):
        mutual.load()
    Certificate(TlsFiles(cert, key), MonotonicClock()).load()
