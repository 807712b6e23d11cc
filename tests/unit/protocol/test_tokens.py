"""The text format of tokens, and sealing them for the log."""

import copy
import pickle
from types import SimpleNamespace
from typing import Any

import pytest

from raftcoord.machine.tokens import SealedKey
from raftcoord.protocol.authentication import ClientAuthExchange, Credential, ReplicaAuthExchange
from raftcoord.protocol.requests import Command
from raftcoord.protocol.tokens import SECRET_PRINCIPAL, Sealer, Token, check_token_name
from raftcoord.server.auth.keyring import Keyring

SECRET = bytes(range(32))
TOKEN = Token("web_1.front-end", SECRET)


def test_token_text_round_trips_despite_surrounding_whitespace() -> None:
    assert TOKEN.text.startswith("raftcoord_web_1.front-end_")
    for text in (TOKEN.text, f"  {TOKEN.text}\r\n"):
        assert Token.parse(text) == TOKEN


def test_mistyped_token_is_rejected_without_echoing_secret() -> None:
    text = TOKEN.text
    wrong = [text[:-1], text[1:], text + "a", text.replace("front", "back")]
    wrong += ["", "secret", "raftcoord_", "ä" * 80]
    for place in range(len("raftcoord_web"), len(text)):
        other = "c" if text[place] != "c" else "d"
        wrong.append(text[:place] + other + text[place + 1 :])
    for each in wrong:
        with pytest.raises(ValueError, match=r"^invalid token: it (must start with|is mistyped)") as caught:
            Token.parse(each)
        assert text[-56:-20] not in str(caught.value)


def test_secret_records_show_only_their_name_to_repr_and_rich() -> None:
    credential = Credential("web", SECRET, (SECRET,))
    records = {
        "Token(name='web_1.front-end')": TOKEN,
        "Credential(name='web')": credential,
        "ClientAuthExchange()": ClientAuthExchange(credential, b"", b""),
        "ReplicaAuthExchange(name='web')": ReplicaAuthExchange("web", (SECRET,), b"", b"", b""),
    }
    pretty = pytest.importorskip("rich.pretty")
    for shown, record in records.items():
        assert repr(record) == pretty.pretty_repr(record) == shown


def test_token_secret_is_hidden_from_repr_and_pickle() -> None:
    assert repr(TOKEN) == str(TOKEN) == "Token(name='web_1.front-end')"
    for leak in (pickle.dumps, copy.deepcopy):
        with pytest.raises(TypeError, match="cannot pickle"):
            leak(TOKEN)
        with pytest.raises(TypeError, match="cannot pickle"):
            leak(Sealer([b"secret"]))


@pytest.mark.parametrize("name", ["", "a" * 65, "a b", "_a", "ä", "a/b", "a\n", SECRET_PRINCIPAL])
def test_invalid_token_name_is_rejected(name: str) -> None:
    with pytest.raises(ValueError, match="invalid token name"):
        check_token_name(name)


def test_sealed_token_opens_only_with_same_secret_and_name() -> None:
    sealer = Sealer([b"a long secret"])
    (seal,) = sealer.seal("web", SECRET)
    assert SECRET not in seal
    assert sealer.unseal("web", [seal]) == SECRET
    assert sealer.unseal("other", [seal]) is None
    assert Sealer([b"another secret"]).unseal("web", [seal]) is None
    assert not Sealer([]).can_seal
    assert Sealer([]).unseal("web", [seal]) is None
    for place in range(len(seal)):
        corrupt = bytearray(seal)
        corrupt[place] ^= 1
        assert sealer.unseal("web", [bytes(corrupt)]) is None
    assert sealer.unseal("web", [seal[:-1], b""]) is None


def test_sealed_tokens_stay_readable_during_secret_rotation() -> None:
    old, both, new = Sealer([b"old"]), Sealer([b"new", b"old"]), Sealer([b"new"])
    assert both.unseal("web", old.seal("web", SECRET)) == SECRET
    for replica in (old, both, new):
        assert replica.unseal("web", both.seal("web", SECRET)) == SECRET
    assert old.unseal("web", new.seal("web", SECRET)) is None


def test_token_resealing_skips_undecryptable_token() -> None:
    gone, old, new = (Sealer([secret * 16]) for secret in (b"g", b"o", b"n"))
    both = Sealer([b"n" * 16, b"o" * 16])
    table = {
        name: SimpleNamespace(name=name, keys=[SealedKey(tuple(sealer.seal(name, b"s" * 32)))])
        for name, sealer in (("first", gone), ("second", old), ("third", new))
    }
    sealed: list[Command[Any]] = []
    machine: Any = SimpleNamespace(tokens=SimpleNamespace(table=table))
    batcher: Any = SimpleNamespace(submit=lambda answer, command, bounded: sealed.append(command))
    Keyring(machine, batcher, both).promote()
    assert {command.operation.name for command in sealed} >= {"second"}
    assert "first" not in {command.operation.name for command in sealed}
