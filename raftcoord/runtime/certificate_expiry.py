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


def ends_of(cert: bytes, ca: bytes) -> tuple[float | None, float | None]:
    """Return when `tls_cert` and `tls_ca` end, in seconds since 1970; None for what is not there.

    Args:
        cert: the own certificate, and those between it and the authority.
        ca: the authorities.
    """
    shown, trusted = _read(cert), _read(ca)
    path = shown[:1]
    while path and (issuer := _last(_issuers(path[-1], [*trusted, *shown], path))) is not None:
        path.append(issuer)
    # If none of them has signed the own one, they are there for the certificates of the others.
    used = [each for each in path if each in trusted]
    authority = min(map(_end, used)) if used else max(map(_end, trusted), default=None)
    return min(
        (_end(each) for each in path if each not in trusted or each is path[0]), default=None
    ), authority


def _read(pem: bytes) -> list[Certificate]:
    if not pem:
        return []
    from cryptography import x509  # it takes time and memory, which replicas without such files save

    found = []
    for text in _PEM.findall(pem):
        try:
            one = x509.load_pem_x509_certificate(text)
            _end(one)  # parsed only now
            found.append(one)
        except ValueError:
            continue
    return found


def _issuers(one: Certificate, of: Iterable[Certificate], path: list[Certificate]) -> list[Certificate]:
    if one.subject == one.issuer:  # the path ends here, also if there is another one with the same key
        return []
    return [each for each in of if each not in path and _has_signed(each, one)]


def _has_signed(issuer: Certificate, one: Certificate) -> bool:
    from cryptography.exceptions import InvalidSignature, UnsupportedAlgorithm

    try:
        one.verify_directly_issued_by(issuer)
    except (ValueError, TypeError, InvalidSignature, UnsupportedAlgorithm):
        return False
    return True


def _last(found: list[Certificate]) -> Certificate | None:
    return max(found, key=_end, default=None)


def _end(one: Certificate) -> float:
    return one.not_valid_after_utc.timestamp()
