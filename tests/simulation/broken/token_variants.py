"""Planted bugs in access tokens: revocation and session ownership."""

from collections.abc import Iterator
from typing import Any

from raftcoord.machine.deadlines import Deadlines
from raftcoord.machine.tokens import Tokens
from raftcoord.protocol.tokens import ANONYMOUS
from raftcoord.server.api.handshake import HelloHandler
from raftcoord.server.proposals.batcher import Batcher
from tests.simulation.broken.registry import patched, variant


@variant
def removed_token_keeps_sessions() -> Iterator[None]:
    """The sessions of a removed token keep running and keep their locks."""

    def broken(tokens: Any, principal: str) -> None:
        tokens._context.applied.invalidated_principals.append(principal)

    with patched(Tokens, _invalidate=broken):
        yield


@variant
def tokens_not_in_snapshots() -> Iterator[None]:
    """A replica loses all tokens when it installs a snapshot or restarts from one."""
    with patched(Tokens, snapshot_objects=lambda tokens: []):
        yield


@variant
def session_not_bound_to_token() -> Iterator[None]:
    """A session is not bound to the token that authenticated it, and outlives that token."""
    begin_open, begin_attach = HelloHandler._begin_open, HelloHandler._begin_attach

    def broken(begin: Any) -> Any:
        def begin_anonymously(hello: Any, connection: Any, options: Any) -> bool:
            connection.principal = ANONYMOUS
            return bool(begin(hello, connection, options))

        return begin_anonymously

    with patched(HelloHandler, _begin_open=broken(begin_open), _begin_attach=broken(begin_attach)):
        yield


@variant
def removed_tokens_have_deadlines() -> Iterator[None]:
    """Removing a token leaves the expiry deadline of its previous secret behind."""
    clear = Deadlines.clear

    def broken(deadlines: Any, kind: Any, name: bytes) -> None:
        if not isinstance(kind, Tokens):
            clear(deadlines, kind, name)

    with patched(Deadlines, clear=broken):
        yield


@variant
def step_down_leaks_token_bytes() -> Iterator[None]:
    """A token's in-flight bytes stay counted after the leader steps down."""
    make = Batcher.__init__

    class Kept(dict[str, int]):
        def clear(self) -> None:
            """Keep all entries."""

    def broken(self: Any, *arguments: Any, **options: Any) -> None:
        make(self, *arguments, **options)
        self._bytes_by_token = Kept()

    with patched(Batcher, __init__=broken):
        yield
