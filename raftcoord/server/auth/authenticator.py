"""Authentication of clients: the replica's side of the mutual challenge-response exchange.

`protocol/authentication.py` defines the exchange, and `server/api/handshake.py` runs it as part of the
handshake. `Authorizer` then decides what the authenticated client may do.

Invariants:
  1. The exchange runs over TLS only, and is bound to the certificate that the client saw.
  2. A connection gets the identity of a token only after a valid response to this replica's challenge.
"""

from typing import Any

from raftcoord.protocol.authentication import NONCE_BYTES, SECRET_BYTES_MIN, ReplicaAuthExchange
from raftcoord.protocol.errors import Code
from raftcoord.protocol.frames import MAGIC, PROTOCOL_VERSION
from raftcoord.protocol.tokens import KEYS_MAX, SECRET_PRINCIPAL, is_principal
from raftcoord.runtime import Rng
from raftcoord.server.auth.audit import Audit
from raftcoord.server.auth.keyring import Keyring
from raftcoord.server.net.connection import Connection, ConnectionState, ProtocolViolation, refuse


class Authenticator:
    """Verifies that a client knows the secret of the token that it names.

    Args:
        secrets: the cluster secrets. A client that knows one of them is authenticated as `SECRET_PRINCIPAL`.
    """

    def __init__(self, *, rng: Rng, secrets: tuple[bytes, ...], keyring: Keyring, audit: Audit) -> None:
        self._rng = rng
        self._secrets = secrets
        self._keyring = keyring
        self._audit = audit

    def __repr__(self) -> str:
        return f"<Authenticator {self._keyring!r}>"

    def challenge(self, connection: Connection, options: dict[Any, Any], *, is_leader: bool) -> str | None:
        """Respond to the client's challenge and send this replica's own, or refuse the connection.

        Returns:
            None if the client got a response. Otherwise the name of its token, which this replica does not
            know. The caller must then respond: the token may exist in entries that are not applied here yet.

        Raises:
            ProtocolViolation: the client's challenge is malformed, or is its second one.
        """
        name, nonce = options.get("token"), options.get("nonce")
        if type(name) is not str or not is_principal(name) or connection.auth_exchange is not None:
            raise ProtocolViolation("proof", "malformed authentication challenge")
        if type(nonce) is not bytes or len(nonce) != NONCE_BYTES:
            raise ProtocolViolation("proof", f"nonce must be {NONCE_BYTES} bytes")
        certificate = connection.certificate
        if not certificate:
            refuse(connection, Code.UNAUTHENTICATED, "token authentication requires TLS")
            return None
        keys = (self._secrets if name == SECRET_PRINCIPAL else self._keyring.keys_of(name))[:KEYS_MAX]
        if keys:
            own_nonce = self._rng.token(NONCE_BYTES)
            connection.auth_exchange = ReplicaAuthExchange(name, keys, nonce, own_nonce, certificate)
            response = connection.auth_exchange.respond(leads=is_leader)
            connection.send_at_once((MAGIC, PROTOCOL_VERSION, int(Code.OK), response))
            return None
        if name == SECRET_PRINCIPAL:
            refuse(
                connection,
                Code.UNAUTHENTICATED,
                f"this replica has no `secret` of at least {SECRET_BYTES_MIN} bytes. Move a shorter one to "
                "`secret_old`, and generate a new one with `openssl rand -hex 32`",
            )
            return None
        return name

    def authenticate(self, connection: Connection, options: Any) -> bool:
        """Verify the response in a hello and set `connection.principal`. Return False if it is invalid.

        A client that was not challenged passes, and stays unauthenticated.
        """
        exchange = connection.auth_exchange
        if exchange is None:
            return True
        if type(options) is not dict or not exchange.verify_proof(options.get("proof")):
            return False
        connection.principal = exchange.name
        return True

    def refuse_wrong_proof(self, connection: Connection, name: str) -> None:
        """Audit and refuse a client that failed to authenticate with the token `name`."""
        self._audit.record_denial(name, connection.peer, "connect", "the secret of this token")
        refuse(connection, Code.UNAUTHENTICATED, "authentication failed: the token's secret is wrong")

    def refuse_unknown_token(self, connection: Connection, name: str) -> None:
        """Audit and refuse a client whose token does not exist.

        Call it only behind a read barrier: a deposed leader would deny a token that its successor has added.
        """
        if connection.state is ConnectionState.ATTACHING:
            self._audit.record_denial(name, connection.peer, "connect", "a token of this cluster")
            refuse(connection, Code.UNAUTHENTICATED, f"the cluster has no token {name!r}")
