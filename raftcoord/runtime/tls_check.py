"""Checks TLS files for `raftcoord serve --check`, which is stricter than a replica's startup."""

from __future__ import annotations

import contextlib
import ssl
from typing import Final

from raftcoord.runtime.tls import Certificate, TlsError

_HANDSHAKE_ROUNDS: Final = 3  # including a HelloRetryRequest


def check_certificate(certificate: Certificate, now_s: float) -> None:
    """Raise TlsError if a loaded file is empty or expired, or if a handshake with these files would fail."""
    if warning := certificate.empty_file_warning():
        raise TlsError(warning)
    for file in certificate.expiries():
        if file.at_s <= now_s:
            raise TlsError(f"{file.setting}: the certificate in {file.path} has expired; renew it")
    if certificate.has_ca or certificate.files.cert:
        try:
            _connect_to_itself(certificate)
        except ssl.SSLCertVerificationError as error:
            raise TlsError(
                f"tls_cert: a peer would reject the certificate in {certificate.files.cert} "
                f"({error.verify_message}). It must be signed by a CA in "
                f"{certificate.files.ca}, for both serverAuth and clientAuth"
            ) from None
        except ssl.SSLError as error:  # loading compares only the public part of the key
            raise TlsError(
                f"tls_key: a TLS handshake with {certificate.files.key} and {certificate.files.cert} fails "
                f"({error.reason}). The key is corrupt or of an unsupported type: replace both files"
            ) from None


def _connect_to_itself(certificate: Certificate) -> None:
    """Run a handshake in memory, so that OpenSSL applies the same rules as between two replicas."""
    to_client, to_server = ssl.MemoryBIO(), ssl.MemoryBIO()
    client = certificate.client_context().wrap_bio(to_client, to_server)
    server = certificate.server_context().wrap_bio(to_server, to_client, server_side=True)
    for end in (client, server) * _HANDSHAKE_ROUNDS:
        with contextlib.suppress(ssl.SSLWantReadError):
            end.do_handshake()
