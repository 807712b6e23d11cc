"""Fuzzing the handshake: a client without a valid token never gets past the hello."""

import random
from pathlib import Path
from typing import Any, Final

import pytest

from raftcoord.protocol import authentication
from raftcoord.protocol.authentication import PROVE, ClientAuthExchange, Credential
from raftcoord.protocol.authorization import AddToken
from raftcoord.protocol.errors import Code
from raftcoord.protocol.frames import MAGIC, PROTOCOL_VERSION
from raftcoord.protocol.permissions import Permissions
from raftcoord.protocol.requests import Command
from raftcoord.protocol.tokens import SECRET_PRINCIPAL, Sealer
from raftcoord.runtime.tls import peer_fingerprint
from raftcoord.server.replica import ReplicaServer
from tests.support.autojump_loop import until
from tests.support.server_harness import RawClient, serving, session_options

SECRET: Final = "a secret of replicas"
KEY: Final = bytes(range(32))
ATTEMPTS: Final = 80
NONCE: Final = b"w" * 16  # the session nonce of an authenticated client
TOKENS: Final = (
    ["worker"] * 6
    + [SECRET_PRINCIPAL] * 3
    + ["", "nobody", "worker\0", "w" * 65, b"worker", None, ["worker"]]
)
KINDS: Final = ["session", "session", "observer", PROVE, "", None, []]


class UnauthenticatedClient:
    """An unauthenticated client that has seen another client's proof, and knows all but the secrets."""

    def __init__(self, client: RawClient, rng: random.Random, overheard: bytes) -> None:
        self._client, self._rng, self._overheard = client, rng, overheard
        self._certificate = peer_fingerprint(client.writer.get_extra_info("ssl_object"))

    async def greet(self, number: int, session: int) -> Any:
        """Return the response to the hello, or None if the replica closed the connection.

        Args:
            number: the attempt number, which selects the combination of proof and handshake.
        """
        choose = self._rng.choice
        is_odd = number % 4 == 0
        token = choose(TOKENS) if is_odd else ("worker", SECRET_PRINCIPAL)[number % 2]
        nonce = choose([b"", b"n" * 31, "n" * 32, None]) if is_odd else self._rng.randbytes(32)
        answer = await self._client.ask([MAGIC, PROTOCOL_VERSION, PROVE, {"token": token, "nonce": nonce}])
        if answer is None or answer[2] != Code.OK:
            assert is_odd
            return answer
        wrong = self._proofs(token, nonce, answer[3])
        options = session_options(choose([NONCE, self._rng.randbytes(16)]), session=choose([0, session]))
        kind = choose(KINDS) if is_odd else choose(["session", "observer"])
        return await self._client.hello(kind, {**options, "proof": wrong[number // 4 % len(wrong)]})

    def _proofs(self, token: str, nonce: bytes, said: dict[str, Any]) -> list[Any]:
        """Return plausible forgeries of the proof that the replica expects."""
        parts = [token.encode(), nonce, said["nonce"], self._certificate]
        wrong = [
            authentication.compute_proof(key, authentication._CLIENT_LABEL, parts)
            for key in (b"", b"k" * 32, said["nonce"], token.encode())
        ]
        real = SECRET.encode() if token == SECRET_PRINCIPAL else KEY
        wrong += [  # computed with the real secret, but for another purpose
            authentication.compute_proof(real, authentication._REPLICA_LABEL, parts),
            authentication.compute_proof(real, authentication._CLIENT_LABEL, [*parts[:3], b"c" * 32]),
            authentication.compute_proof(
                real, authentication._CLIENT_LABEL, [*parts[:2], b"n" * 32, parts[3]]
            ),
            authentication.compute_proof(real, authentication._CLIENT_LABEL, [b"other", *parts[1:]]),
        ]
        return [
            *wrong,
            *said["proofs"],
            said["proofs"],
            self._overheard,
            self._overheard[:-1],
            None,
            "",
            True,
            {},
        ]


async def authenticate(server: ReplicaServer) -> tuple[bytes, Any]:
    """Authenticate with a valid token. Return the proof and the response to the hello."""
    client = await RawClient.connect(server)
    certificate = peer_fingerprint(client.writer.get_extra_info("ssl_object"))
    side = ClientAuthExchange(Credential("worker", KEY), b"n" * 32, certificate)
    proof = side.respond(await client.ask(side.challenge))
    return proof, await client.hello("session", {**session_options(NONCE), "proof": proof})


@pytest.mark.parametrize("seed", range(3))
async def test_fuzzed_handshake_without_token_never_authenticates(
    seed: int, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(RawClient, "speaks_tls", True)
    async with serving(tmp_path, secret=SECRET) as server:
        seals = Sealer([SECRET.encode()]).seal("worker", KEY)
        command = Command(0, 0, 0, AddToken("worker", Permissions(("jobs/",)), seals))
        assert server.frontend.batcher.submit(lambda *answer: None, command)
        await until(lambda: server._machine.tokens.find("worker"))
        overheard, (_, _, code, welcome) = await authenticate(server)
        assert code == Code.OK
        rng = random.Random(seed)
        for number in range(ATTEMPTS):
            attacker = UnauthenticatedClient(await RawClient.connect(server), rng, overheard)
            answer = await attacker.greet(number, welcome["session"])
            assert answer is None or answer[2] != Code.OK, answer
        assert server.counts()["sessions"] == 1
        assert server.fatal_error is None
