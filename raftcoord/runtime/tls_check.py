"""Checks TLS files for `raftcoord serve --check`, which is stricter than a replica's startup."""

from __future__ import annotations

import contextlib
import ssl
from typing import Final

from raftcoord.runtime.tls import Certificate, TlsError

_HANDSHAKE_ROUNDS: Final = 3  # including a HelloRetryRequest


def check_certificate(certificate: Certificate, now_s: float) -> None:
    """Raise TlsError if a loaded file is empty or expired, or if mTLS with these files would fail."""
    if warning := certificate.empty_file_warning():
        raise TlsError(warning)
    for file in certificate.expiries():
        if file.at_s <= now_s:
            raise TlsError(f"{file.setting}: the certificate in {file.path} has expired; renew it")
    if certificate.has_ca:
        try:
            _connect_to_itself(certificate)
        except ssl.SSLError as error:
            raise TlsError(
                f"tls_cert: a peer with this tls_ca would reject the certificate "
                f"({getattr(error, 'verify_message', error.reason)}). It must be signed by a CA in that "
                "file, for both serverAuth and clientAuth"
            ) from None


def _connect_to_itself(certificate: Certificate) -> None:
    """Run a handshake in memory, so that OpenSSL applies the same rules as between two replicas."""
    to_client, to_server = ssl.MemoryBIO(), ssl.MemoryBIO()
    client = certificate.client_context().wrap_bio(to_client, to_server)
    server = certificate.server_context().wrap_bio(to_server, to_client, server_side=True)
    for end in (client, server) * _HANDSHAKE_ROUNDS:
        with contextlib.suppress(ssl.SSLWantReadError):
            end.do_handshake()
