"""Mutual challenge-response authentication, which precedes the client's hello."""

import pickle
from typing import Any

import pytest

from raftcoord.protocol.authentication import (
    ClientAuthExchange,
    Credential,
    ReplicaAuthExchange,
    ReplicaNotAuthenticated,
)
from raftcoord.protocol.errors import Code
from raftcoord.protocol.frames import MAGIC, PROTOCOL_VERSION

KEY, OTHER_KEY = b"k" * 32, b"o" * 32
CERTIFICATE, ANOTHER = b"c" * 32, b"a" * 32


def sides(
    *, key: bytes = KEY, keys: tuple[bytes, ...] = (KEY,), seen: bytes = CERTIFICATE
) -> tuple[ClientAuthExchange, ReplicaAuthExchange]:
    client = ClientAuthExchange(Credential("worker", key), b"n" * 32, seen)
    return client, ReplicaAuthExchange("worker", keys, b"n" * 32, b"m" * 32, CERTIFICATE)


def response_of(replica: ReplicaAuthExchange, *, leads: bool = True) -> list[Any]:
    return [MAGIC, PROTOCOL_VERSION, int(Code.OK), replica.respond(leads=leads)]


@pytest.mark.parametrize("keys", [(KEY,), (OTHER_KEY, KEY), (KEY, OTHER_KEY)])
def test_mutual_authentication_succeeds_with_any_valid_key(keys: tuple[bytes, ...]) -> None:
    client, replica = sides(keys=keys)
    assert replica.verify_proof(client.respond(response_of(replica)))


def test_client_rejects_replica_proof_with_wrong_key_or_certificate() -> None:
    for changes, leads, code, text in (
        ({"key": OTHER_KEY}, True, Code.UNAUTHENTICATED, "'worker' does not match the cluster's"),
        ({"key": OTHER_KEY}, False, Code.BUSY, "may be lagging"),
        ({"seen": ANOTHER}, True, None, "man-in-the-middle"),
    ):
        client, replica = sides(**changes)
        with pytest.raises(ReplicaNotAuthenticated, match=text) as caught:
            client.respond(response_of(replica, leads=leads))
        assert caught.value.code == code


def test_channel_binding_rejects_man_in_the_middle_with_forged_certificate_field() -> None:
    client, replica = sides(seen=ANOTHER)
    answer = response_of(replica)
    answer[3]["certificate"] = ANOTHER
    with pytest.raises(ReplicaNotAuthenticated):
        client.respond(answer)


def test_authentication_proof_cannot_be_reflected_or_replayed() -> None:
    client, replica = sides()
    said = replica.respond(leads=True)
    assert not any(replica.verify_proof(each) for each in (*said["proofs"], None, b"", "text", 1))
    proof = client.respond(response_of(replica))
    _, later = sides()
    assert later.verify_proof(proof)
    for other in (
        ReplicaAuthExchange("worker", (KEY,), b"n" * 32, b"another nonce", CERTIFICATE),
        ReplicaAuthExchange("worker", (KEY,), b"n" * 32, b"m" * 32, ANOTHER),
        ReplicaAuthExchange("admin", (KEY,), b"n" * 32, b"m" * 32, CERTIFICATE),
        ReplicaAuthExchange("worker", (), b"n" * 32, b"m" * 32, CERTIFICATE),
    ):
        assert not other.verify_proof(proof)


@pytest.mark.parametrize(
    "answer",
    [
        None,
        "text",
        [],
        [MAGIC, PROTOCOL_VERSION, 0, None],
        [MAGIC, PROTOCOL_VERSION, 0, {}],
        [MAGIC, PROTOCOL_VERSION, 0, {"proofs": [b""] * 9, "nonce": b""}],
        [MAGIC, PROTOCOL_VERSION, 0, {"proofs": [1, None, b""], "nonce": b"", "leads": True}],
        [MAGIC, PROTOCOL_VERSION, None, {"proofs": []}],
        ["another", PROTOCOL_VERSION, 0, {"proofs": [], "nonce": b""}],
    ],
)
def test_client_rejects_malformed_authentication_response(answer: Any) -> None:
    with pytest.raises(ReplicaNotAuthenticated):
        sides()[0].respond(answer)


def test_authentication_refusal_preserves_status_code() -> None:
    with pytest.raises(ReplicaNotAuthenticated, match="no such token") as caught:
        sides()[0].respond([MAGIC, PROTOCOL_VERSION, int(Code.UNAUTHENTICATED), "no such token"])
    assert caught.value.code == Code.UNAUTHENTICATED


def test_authentication_key_is_hidden_from_repr_and_pickle() -> None:
    client, replica = sides()
    assert "kkk" not in f"{client!r}{replica!r}"
    with pytest.raises(TypeError, match="cannot pickle"):
        pickle.dumps(client)
