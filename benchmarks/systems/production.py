"""The production configuration: mutual TLS between servers, TLS to clients, and a user limited to one prefix.

Invariants:
  1. A cluster is measured only after it has accepted the user's write under `PREFIX`, and has denied both a
     write elsewhere and a write without credentials. An ignored setting would inflate its figures.
  2. Every system gets the same kind of certificate: P-256, self-signed, and shared by its three servers.
"""

import asyncio
import contextlib
import datetime
import ipaddress
import secrets
import tempfile
from collections.abc import Iterator
from dataclasses import replace
from pathlib import Path
from typing import Final

from benchmarks.systems.servers import HOST
from benchmarks.systems.system import Production
from benchmarks.systems.zones import Credentials, Zones, in_zones

USER: Final = "app"
PREFIX: Final = "shop"
_VALIDITY: Final = datetime.timedelta(days=3650)


def make_admin_credentials(folder: Path) -> Credentials:
    """Write a new certificate and its key into `folder`, and return them with a new secret."""
    # Imported here, because every load generator imports this module.
    from cryptography import x509
    from cryptography.hazmat.primitives import hashes
    from cryptography.hazmat.primitives.asymmetric import ec
    from cryptography.hazmat.primitives.serialization import Encoding, NoEncryption, PrivateFormat

    key, now = ec.generate_private_key(ec.SECP256R1()), datetime.datetime.now(datetime.UTC)
    name = x509.Name.from_rfc4514_string("CN=benchmark")
    certificate = (
        x509.CertificateBuilder(name, name, key.public_key(), x509.random_serial_number())
        .not_valid_before(now - _VALIDITY)
        .not_valid_after(now + _VALIDITY)
        .add_extension(x509.SubjectAlternativeName([x509.IPAddress(ipaddress.ip_address(HOST))]), False)
        .sign(key, hashes.SHA256())
    )
    cert_path, key_path = folder / "tls.crt", folder / "tls.key"
    cert_path.write_bytes(certificate.public_bytes(Encoding.PEM))
    key_path.write_bytes(key.private_bytes(Encoding.PEM, PrivateFormat.PKCS8, NoEncryption()))
    return Credentials(cert=str(cert_path), key=str(key_path), secret=secrets.token_hex(16))


async def _check_permissions(name: str, production: Production, leader: str, user: Credentials) -> None:
    """Raise RuntimeError unless the cluster enforces the user's permissions (invariant 1)."""
    for write, credentials, prefix, is_permitted in (
        ("under the user's prefix", user, PREFIX, True),
        ("outside the user's prefix", user, "other", False),
        ("without credentials", user._replace(secret=""), PREFIX, False),
    ):
        if await production.can_write(leader, credentials, prefix) != is_permitted:
            outcome = "denied" if is_permitted else "accepted"
            raise RuntimeError(f"{name} is not in the production configuration: it {outcome} a write {write}")


@contextlib.contextmanager
def in_production(name: str, production: Production, folder: Path) -> Iterator[Zones]:
    """Run new servers with their data under `folder`. The result has the restricted user's credentials."""
    with tempfile.TemporaryDirectory(prefix="tls-", dir=folder) as tls_folder:
        admin = make_admin_credentials(Path(tls_folder))
        with in_zones(name, production.members(admin), folder) as cluster:
            leader = cluster.address.partition(",")[0]
            user = Credentials(cert=admin.cert, secret=production.add_user(leader, admin))
            asyncio.run(_check_permissions(name, production, leader, user))
            yield replace(cluster, user=user)
