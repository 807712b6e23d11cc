"""Certificates of replicas, and how both ends of a connection speak TLS.

A replica needs no authority: it makes itself a certificate at each start. It means nothing by itself. Both
ends prove that they know a secret, over the hash of the certificate that the dialling end saw
(`protocol/authentication.py`). So somebody in between, whose certificate is another one, is noticed.

Invariants:
  1. There is no TLS below 1.3, and no session is resumed: each connection shows its certificate.
  2. `channel_binding` is the same at both ends, unless somebody is in between. It is empty without TLS.
  3. Files of an operator are read anew when their contents have changed. If the new ones cannot be used, the
     old ones stay in force, and a warning says why.
  4. OpenSSL's settings choose the curves. `set_ecdh_curve` knows only a single one: that would overrule what
     an administrator demands, and take away the exchange that withstands quantum computers.
"""

from __future__ import annotations

import asyncio
import contextlib
import datetime
import functools
import hashlib
import logging
import os
import ssl
import threading
from collections.abc import Callable, Iterator
from typing import Any, Final

import msgspec

from raftcoord.runtime.certificate_expiry import expiry_times
from raftcoord.runtime.clock import Clock

logger = logging.getLogger(__name__)

RELOAD_INTERVAL_S: Final = 1.0  # at the files, if connections are made
NO_TLS: Final = "it speaks no TLS, which a token needs; raftcoord 0.1.0 does not know it"
_NOT_BEFORE: Final = datetime.datetime(2000, 1, 1, tzinfo=datetime.UTC)
_NOT_AFTER: Final = datetime.datetime(9999, 12, 31, 23, 59, 59, tzinfo=datetime.UTC)


class TlsError(OSError):
    """TLS failed: the other side does not speak it, or has broken off, or the files cannot be used."""


class TlsFiles(msgspec.Struct, frozen=True):
    """Files of an operator who has an authority; empty texts for none.

    Attributes:
        cert: the certificate, and those between it and the authority.
        key: its private key.
        ca: the authorities that must have signed what the other side shows.
    """

    cert: str = ""
    key: str = ""
    ca: str = ""


NO_FILES: Final = TlsFiles()


class CertificateExpiry(msgspec.Struct, frozen=True):
    """When the certificates in a file of the operator end.

    Attributes:
        setting: which names the file.
        at_s: seconds since 1970.
    """

    setting: str
    path: str
    at_s: float


class _Context(ssl.SSLContext):
    """Knows what it shows: `ssl` does not tell that."""

    certificate: bytes = b""


class Certificate:
    """What a replica shows at its ports, and asks of others.

    Args:
        files: those of the operator; without a certificate there, it makes one when it is first needed.

    Attributes:
        problem: why the present files are not used; empty if they are.
    """

    def __init__(self, files: TlsFiles, clock: Clock) -> None:
        self._files = files
        self._clock = clock
        self._checked_at = float("-inf")
        self._contents: tuple[bytes, ...] | None = None
        self._contexts: tuple[ssl.SSLContext, ssl.SSLContext] | None = None
        self._expiries: tuple[CertificateExpiry, ...] = ()
        self.problem = ""
        self._lock = threading.Lock()

    def __repr__(self) -> str:
        return f"<Certificate {self._files}>"

    @property
    def has_ca(self) -> bool:
        """Whether the other side must show what an authority of the operator has signed."""
        return bool(self._files.ca)

    def load(self) -> None:
        """Read the files, or make the certificate. Raises TlsError if the files cannot be used."""
        try:
            contents = self._read()
            if contents != self._contents:
                self._contexts = _build_contexts(*contents)
                self._contents = contents
                self._expiries = self._find_expiries(*contents)
        except (OSError, ValueError) as error:
            reason = getattr(error, "strerror", None) or str(error) or type(error).__name__
            raise TlsError(f"tls_cert, tls_key and tls_ca cannot be used: {reason}") from None

    async def ensure_loaded(self) -> None:
        """Load, in another thread, unless that was done: what makes certificates takes a while to import.

        Raises:
            TlsError: as `load`.
        """
        if self._contexts is None:
            self._checked_at = self._clock.now()
            await asyncio.get_running_loop().run_in_executor(None, self._load_once)

    def _load_once(self) -> None:
        with self._lock:  # several connections may come at once
            if self._contexts is None:
                self.load()

    def server_context(self) -> ssl.SSLContext:
        """Return the context for a connection that is being accepted."""
        return self._current_contexts()[0]

    def client_context(self) -> ssl.SSLContext:
        """Return the context for a connection to another replica."""
        return self._current_contexts()[1]

    def expiries(self) -> tuple[CertificateExpiry, ...]:
        """Return when the files in force end. A certificate that was made here has no end."""
        if self._files.cert:
            try:
                self._current_contexts()
            except TlsError as error:  # they have gone since the start
                self.problem = str(error)
        return self._expiries

    def _find_expiries(self, cert: bytes, key: bytes, ca: bytes) -> tuple[CertificateExpiry, ...]:
        named = zip(
            ("tls_cert", "tls_ca"), (self._files.cert, self._files.ca), expiry_times(cert, ca), strict=True
        )
        return tuple(
            CertificateExpiry(setting, path, at_s) for setting, path, at_s in named if at_s is not None
        )

    def _current_contexts(self) -> tuple[ssl.SSLContext, ssl.SSLContext]:
        if self._contexts is None or self._clock.now() - self._checked_at >= RELOAD_INTERVAL_S:
            self._checked_at = self._clock.now()
            try:
                self.load()
                problem = ""
            except TlsError as error:
                if self._contexts is None:
                    raise
                problem = str(error)
            if problem and problem != self.problem:
                logger.warning("tls_files_not_used text=%r", problem)
            self.problem = problem
        assert self._contexts is not None
        return self._contexts

    def _read(self) -> tuple[bytes, bytes, bytes]:
        """Return the contents of the files: what a link names may have been swapped, with older times."""
        files = self._files
        cert, key, ca = (_read_file(path) for path in (files.cert, files.key, files.ca))
        return cert, key, ca


def _read_file(path: str) -> bytes:
    if not path:
        return b""
    try:
        with open(path, "rb") as file:
            return file.read()
    except OSError as error:
        raise ValueError(f"{path}: {error.strerror}") from None


def _build_contexts(cert: bytes, key: bytes, ca: bytes) -> tuple[ssl.SSLContext, ssl.SSLContext]:
    """Return the contexts for accepting and for dialling."""
    if not cert:
        cert, key = _generate_self_signed()
    server, client = _Context(ssl.PROTOCOL_TLS_SERVER), _new_client_context()
    server.minimum_version = ssl.TLSVersion.TLSv1_3
    server.num_tickets = 0
    server.certificate = _leaf_fingerprint(cert)
    with _as_file(cert + b"\n" + key) as path:
        for context in (server, client):
            context.load_cert_chain(path, password=lambda: b"")  # else it would ask at the terminal
    if ca:
        for context in (server, client):
            context.load_verify_locations(cadata=ca.decode("ascii", "ignore"))
            context.verify_mode = ssl.CERT_REQUIRED
    return server, client


def _new_client_context() -> ssl.SSLContext:
    context = ssl.SSLContext(ssl.PROTOCOL_TLS_CLIENT)
    context.minimum_version = ssl.TLSVersion.TLSv1_3
    context.check_hostname = False  # the proof says who it is
    context.verify_mode = ssl.CERT_NONE
    return context


@functools.cache
def client_context() -> ssl.SSLContext:
    """Return the context of all clients of this process. What the replica proves is all that they trust."""
    return _new_client_context()


def channel_binding(transport: Any) -> bytes:
    """Return the SHA-256 of the certificate that was shown to the dialling end; b"" without TLS."""
    context = transport.get_extra_info("sslcontext")
    if context is None:
        return b""
    return (
        context.certificate
        if isinstance(context, _Context)
        else peer_fingerprint(transport.get_extra_info("ssl_object"))
    )


def peer_fingerprint(connection: Any) -> bytes:
    """Return the SHA-256 of what the other side has shown to an `SSLObject` or `SSLSocket`."""
    return hashlib.sha256(connection.getpeercert(True) or b"").digest()


def _leaf_fingerprint(pem: bytes) -> bytes:
    """Return the hash of the first certificate in a text."""
    text = pem.decode("ascii", "ignore")
    begin, end = "-----BEGIN CERTIFICATE-----", "-----END CERTIFICATE-----"
    first = text[text.find(begin) : text.find(end) + len(end)]
    return hashlib.sha256(ssl.PEM_cert_to_DER_cert(first)).digest()


def _generate_self_signed() -> tuple[bytes, bytes]:
    """Return a new certificate and its key. It is always valid, so that no clock matters."""
    # Here, because a replica that nobody reaches over TLS does not need it: it takes time and memory.
    from cryptography import x509
    from cryptography.hazmat.primitives import hashes, serialization
    from cryptography.hazmat.primitives.asymmetric import ec

    key = ec.generate_private_key(ec.SECP256R1())
    name = x509.Name([x509.NameAttribute(x509.NameOID.COMMON_NAME, "raftcoord")])
    certificate = (
        x509.CertificateBuilder()
        .subject_name(name)
        .issuer_name(name)
        .public_key(key.public_key())
        .serial_number(x509.random_serial_number())
        .not_valid_before(_NOT_BEFORE)
        .not_valid_after(_NOT_AFTER)
        .sign(key, hashes.SHA256())
    )
    encoding = serialization.Encoding.PEM
    form, no_password = serialization.PrivateFormat.PKCS8, serialization.NoEncryption()
    return certificate.public_bytes(encoding), key.private_bytes(encoding, form, no_password)


@contextlib.contextmanager
def _as_file(data: bytes) -> Iterator[str]:
    """Yield the path of a file with this data, for `ssl`, which reads nothing else."""
    memfd_create: Callable[[str], int] | None = getattr(os, "memfd_create", None)
    if memfd_create is None or not os.path.isdir("/proc/self/fd"):
        import tempfile  # nearly no process needs it

        with tempfile.NamedTemporaryFile() as file:
            file.write(data)
            file.flush()
            yield file.name
        return
    descriptor = memfd_create("raftcoord")
    try:
        with open(descriptor, "wb", closefd=False) as file:
            file.write(data)
        yield f"/proc/self/fd/{descriptor}"
    finally:
        os.close(descriptor)
