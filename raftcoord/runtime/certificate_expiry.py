"""When the certificates in the files of an operator end.

Invariants:
  1. Only those count that vouch for this replica's own certificate: a file with many authorities always has
     one that ends soon. If two have signed it, the later one counts, as for OpenSSL.
  2. A certificate that cannot be read is left out. Whether the files can be used, `tls.py` finds out.
"""

from __future__ import annotations

import re
from collections.abc import Iterable
from typing import TYPE_CHECKING, Final

if TYPE_CHECKING:
    from cryptography.x509 import Certificate

_PEM: Final = re.compile(rb"-----BEGIN CERTIFICATE-----.*?-----END CERTIFICATE-----", re.DOTALL)


def expiry_times(cert: bytes, ca: bytes) -> tuple[float | None, float | None]:
    """Return when `tls_cert` and `tls_ca` end, in seconds since 1970; None for what is not there.

    Args:
        cert: the own certificate, and those between it and the authority.
        ca: the authorities.
    """
    presented, trusted = _parse_certificates(cert), _parse_certificates(ca)
    chain = presented[:1]
    while (
        chain and (issuer := _latest_expiring(_issuers(chain[-1], [*trusted, *presented], chain))) is not None
    ):
        chain.append(issuer)
    # If none of them has signed the own one, they are there for the certificates of the others.
    used = [candidate for candidate in chain if candidate in trusted]
    ca_expiry = min(map(_expires_at_s, used)) if used else max(map(_expires_at_s, trusted), default=None)
    return min(
        (
            _expires_at_s(candidate)
            for candidate in chain
            if candidate not in trusted or candidate is chain[0]
        ),
        default=None,
    ), ca_expiry


def _parse_certificates(pem: bytes) -> list[Certificate]:
    if not pem:
        return []
    from cryptography import x509  # it takes time and memory, which replicas without such files save

    found = []
    for text in _PEM.findall(pem):
        try:
            certificate = x509.load_pem_x509_certificate(text)
            _expires_at_s(certificate)  # parsed only now
            found.append(certificate)
        except ValueError:
            continue
    return found


def _issuers(
    certificate: Certificate, candidates: Iterable[Certificate], chain: list[Certificate]
) -> list[Certificate]:
    if (
        certificate.subject == certificate.issuer
    ):  # the path ends here, also if there is another one with the same key
        return []
    return [
        candidate
        for candidate in candidates
        if candidate not in chain and _has_signed(candidate, certificate)
    ]


def _has_signed(issuer: Certificate, certificate: Certificate) -> bool:
    from cryptography.exceptions import InvalidSignature, UnsupportedAlgorithm

    try:
        certificate.verify_directly_issued_by(issuer)
    except (ValueError, TypeError, InvalidSignature, UnsupportedAlgorithm):
        return False
    return True


def _latest_expiring(found: list[Certificate]) -> Certificate | None:
    return max(found, key=_expires_at_s, default=None)


def _expires_at_s(certificate: Certificate) -> float:
    return certificate.not_valid_after_utc.timestamp()
