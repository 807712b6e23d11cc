"""With a CA, a replica's certificate that is not valid for both ends of a connection causes a warning."""

from datetime import UTC, datetime, timedelta
from pathlib import Path

import pytest
from cryptography import x509
from cryptography.hazmat.primitives.asymmetric import ec
from cryptography.hazmat.primitives.hashes import SHA256
from cryptography.hazmat.primitives.serialization import Encoding, NoEncryption, PrivateFormat

from raftcoord.runtime.clock import MonotonicClock
from raftcoord.runtime.tls import Certificate, TlsFiles

USAGES = {"serverAuth": x509.OID_SERVER_AUTH, "clientAuth": x509.OID_CLIENT_AUTH}


@pytest.mark.parametrize(("usage", "missing"), [("serverAuth", "clientAuth"), ("clientAuth", "serverAuth")])
def test_certificate_missing_key_usage_loads_with_warning(
    tmp_path: Path, caplog: pytest.LogCaptureFixture, usage: str, missing: str
) -> None:
    cert, key = str(tmp_path / "crt"), str(tmp_path / "key")

    def issue(usages: str) -> None:
        private, now = ec.generate_private_key(ec.SECP256R1()), datetime.now(UTC)
        name = x509.Name.from_rfc4514_string("CN=r1")
        builder = x509.CertificateBuilder(name, name, private.public_key(), 1, now, now + timedelta(days=30))
        extension = x509.ExtendedKeyUsage([USAGES[each] for each in usages.split(",")])
        signed = builder.add_extension(extension, critical=False).sign(private, SHA256())
        Path(cert).write_bytes(signed.public_bytes(Encoding.PEM))
        Path(key).write_bytes(private.private_bytes(Encoding.PEM, PrivateFormat.PKCS8, NoEncryption()))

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
