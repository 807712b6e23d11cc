"""TLS for a client that has certificate files: its context, and why a certificate was rejected."""

import functools
import ssl
from typing import Final

from raftcoord.runtime.tls import TlsFiles, load_key_pair, new_client_context, require_ca

_CONTEXTS_MAX: Final = 16  # the least recently used one makes room
_FOREIGN: Final = (
    "it is not signed by a CA in tls_client_ca. Use a certificate from such a CA, with its intermediates "
    "in the same file"
)
# By the TLS alert that the replica sent, in OpenSSL's spelling.
_REJECTIONS: Final = {
    "CERTIFICATE_EXPIRED": "it has expired, or its CA's certificate has. Renew it",
    "UNKNOWN_CA": _FOREIGN,
    "DECRYPT_ERROR": _FOREIGN,  # a trusted CA has the issuer's name, but another key
    "UNSUPPORTED_CERTIFICATE": "its key usage does not allow clientAuth. Reissue it with that usage",
    "BAD_CERTIFICATE": "it is not valid yet, or its key is too weak. Check the clocks and the certificate",
    "CERTIFICATE_UNKNOWN": "its chain is invalid. Check it with `openssl verify -purpose sslclient`",
}


def context_for(files: TlsFiles, contents: tuple[bytes, ...]) -> ssl.SSLContext:
    """Return the context for these contents of `files`. Raises ValueError, which names the unusable file."""
    return _cached_context(files, ssl.SSLContext, *contents)


@functools.lru_cache(_CONTEXTS_MAX)  # takes no lock that a fork could inherit
def _cached_context(files: TlsFiles, kind: type, cert: bytes, key: bytes, ca: bytes) -> ssl.SSLContext:
    """Build a context. `kind` is in the key because a context stops working if gevent replaces its class."""
    context = new_client_context()
    if files.cert:
        load_key_pair([context], cert, key, files)
    if files.ca:
        require_ca(context, files.ca, ca)
    return context


def certificate_problem(error: BaseException | None) -> str:
    """Explain a client's TLS error if either end rejected the other's certificate. Otherwise return ""."""
    if isinstance(error, ssl.SSLCertVerificationError):
        return (
            f"the replica's certificate fails verification ({error.verify_message}): it must be valid now, "
            "and signed by a CA in server_ca"
        )
    alert = (getattr(error, "reason", None) or "") if isinstance(error, ssl.SSLError) else ""
    cause = _REJECTIONS.get(alert.partition("_ALERT_")[2])
    return f"the replica rejected the client certificate: {cause}" if cause else ""
