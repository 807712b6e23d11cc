"""Mutual challenge-response authentication, which precedes the client's hello."""

from __future__ import annotations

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


def answer_of(replica: ReplicaAuthExchange, *, leads: bool = True) -> list[Any]:
    return [MAGIC, PROTOCOL_VERSION, int(Code.OK), replica.respond(leads=leads)]


@pytest.mark.parametrize("keys", [(KEY,), (OTHER_KEY, KEY), (KEY, OTHER_KEY)])
def test_both_prove_that_they_know_one_of_the_keys(keys: tuple[bytes, ...]) -> None:
    client, replica = sides(keys=keys)
    assert replica.verify_proof(client.respond(answer_of(replica)))


def test_a_client_goes_on_only_after_the_right_proof() -> None:
    for changes, leads, code, text in (
        ({"key": OTHER_KEY}, True, Code.UNAUTHENTICATED, "'worker' does not match the cluster's"),
        ({"key": OTHER_KEY}, False, Code.BUSY, "may be lagging"),
        ({"seen": ANOTHER}, True, None, "man-in-the-middle"),
    ):
        client, replica = sides(**changes)
        with pytest.raises(ReplicaNotAuthenticated, match=text) as caught:
            client.respond(answer_of(replica, leads=leads))
        assert caught.value.code == code


def test_somebody_in_between_who_says_the_right_certificate_still_has_no_proof() -> None:
    client, replica = sides(seen=ANOTHER)
    answer = answer_of(replica)
    answer[3]["certificate"] = ANOTHER
    with pytest.raises(ReplicaNotAuthenticated):
        client.respond(answer)


def test_no_proof_of_one_side_serves_the_other() -> None:
    client, replica = sides()
    said = replica.respond(leads=True)
    assert not any(replica.verify_proof(each) for each in (*said["proofs"], None, b"", "text", 1))
    proof = client.respond(answer_of(replica))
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
def test_no_other_answer_counts_as_a_proof(answer: Any) -> None:
    with pytest.raises(ReplicaNotAuthenticated):
        sides()[0].respond(answer)


def test_a_refusal_keeps_its_code() -> None:
    with pytest.raises(ReplicaNotAuthenticated, match="no such token") as caught:
        sides()[0].respond([MAGIC, PROTOCOL_VERSION, int(Code.UNAUTHENTICATED), "no such token"])
    assert caught.value.code == Code.UNAUTHENTICATED


def test_a_key_is_in_no_repr_and_no_pickle() -> None:
    client, replica = sides()
    assert "kkk" not in f"{client!r}{replica!r}"
    with pytest.raises(TypeError, match="cannot pickle"):
        pickle.dumps(client)
