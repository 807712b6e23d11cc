"""Issues certificates as a company does: a root, issuing CAs, and leaves with a usage and a short life."""

import datetime
import ipaddress
import ssl
from pathlib import Path

from cryptography import x509
from cryptography.hazmat.primitives import hashes, serialization
from cryptography.hazmat.primitives.asymmetric import ec
from cryptography.x509.oid import ExtendedKeyUsageOID

SERVER_AUTH, CLIENT_AUTH = ExtendedKeyUsageOID.SERVER_AUTH, ExtendedKeyUsageOID.CLIENT_AUTH


class Issued:
    """A certificate and its key. Without an issuer, it is a root. Without usages, it is a CA.

    Attributes:
        pem: the certificate alone.
        chain: the certificate and its intermediates.
    """

    def __init__(self, name, issuer=None, *usages, age_days=0.01, left_days=3650, key=None):
        self.key = key or ec.generate_private_key(ec.SECP256R1())
        self.name = x509.Name.from_rfc4514_string(f"CN={name}")
        self.is_root, issuer = issuer is None, issuer or self
        now = datetime.datetime.now(datetime.UTC)
        builder = (
            x509.CertificateBuilder(
                issuer.name, self.name, self.key.public_key(), x509.random_serial_number()
            )
            .not_valid_before(now - datetime.timedelta(days=age_days))
            .not_valid_after(now + datetime.timedelta(days=left_days))
            .add_extension(x509.BasicConstraints(not usages, None), critical=True)
        )
        if usages:
            loopback = x509.IPAddress(ipaddress.ip_address("127.0.0.1"))
            builder = builder.add_extension(x509.ExtendedKeyUsage(usages), critical=False)
            builder = builder.add_extension(x509.SubjectAlternativeName([loopback]), critical=False)
        self.pem = builder.sign(issuer.key, hashes.SHA256()).public_bytes(serialization.Encoding.PEM)
        self.chain = self.pem + (b"" if issuer.is_root else issuer.chain)
        self.key_pem = self.key.private_bytes(
            serialization.Encoding.PEM, serialization.PrivateFormat.PKCS8, serialization.NoEncryption()
        )

    def write(self, path: Path) -> str:
        """Write the chain and the key to one file, and return its path."""
        return install(path, self.chain + self.key_pem)


def install(path: Path, contents: bytes) -> str:
    """Replace a file atomically, and return its path."""
    path.with_name("next").write_bytes(contents)
    path.with_name("next").replace(path)
    return str(path)


class Company:
    """A root, its issuing CA, and the files of one server and one client in `directory`.

    Attributes:
        server: the settings of a server without the gate.
        gated: the same with `tls_client_ca`, which has only the issuing CA.
    """

    def __init__(self, directory: Path) -> None:
        self.directory = directory
        self.root = Issued("root")
        self.issuing = Issued("issuing", self.root)
        self.root_file = install(directory / "root.crt", self.root.pem)
        self.client_ca_file = install(directory / "clients.crt", self.issuing.pem)
        self.client_file = self.issue_client("app")
        own = Issued("server", self.issuing, SERVER_AUTH, CLIENT_AUTH).write(directory / "server.pem")
        self.server = {"tls_cert": own, "tls_key": own}
        self.gated = {**self.server, "tls_client_ca": self.client_ca_file}

    def issue_client(self, name, issuer=None, usage=CLIENT_AUTH, **validity) -> str:
        return Issued(name, issuer or self.issuing, usage, **validity).write(self.directory / f"{name}.pem")

    def context(self, certificate_file=None) -> ssl.SSLContext:
        """Return the context of a TLS client that verifies the server."""
        context = ssl.SSLContext(ssl.PROTOCOL_TLS_CLIENT)
        context.load_verify_locations(self.root_file)
        if certificate_file:
            context.load_cert_chain(certificate_file)
        return context


def flags_of(settings) -> list[str]:
    return [f"--{name.replace('_', '-')}={value}" for name, value in settings.items()]
