"""What a replica says of itself when it connects to another one, and its check.

Invariants:
  1. What `parse_hello` returns has the types of its fields, bounded sizes, and an id that belongs to its
     identity.
"""

from __future__ import annotations

from typing import Any, Final, get_origin, get_type_hints

import msgpack
import msgspec
from msgspec.structs import asdict

from raftcoord.members.membership import Contact
from raftcoord.protocol.frames import FrameError, decode_payload
from raftcoord.storage.data_directory import id_of

PEER_MAGIC: Final = "raftcoord-peer"
PEER_VERSION: Final = 3
NONCE_BYTES: Final = 32
NAMES_MAX: Final = 64
TEXT_LENGTH_MAX: Final = 4096  # the path of a data folder is the longest one


class PeerRejected(Exception):
    """The other side cannot be a peer; the text says why."""


class PeerUnauthenticated(PeerRejected):
    """The other side has not proved the secret. The text has nothing that it said, and tells it nothing."""


class PeerHello(msgspec.Struct, frozen=True):
    """The description of a replica. `epoch` is new at every connection.

    Attributes:
        sender: its id; `name` is its name for people.
        receiver: the id of the replica that it wants to reach; empty if any one will do.
        start: the number of this start (`storage/boot_history.py`).
        names: with whom it wants to form a cluster.
        members: the identities of those with whom its cluster began, by name; empty before it has one.
        is_member: whether it is one by its own log.
        removed: the receiver was removed from the cluster, and that is committed.
        remembers: identity and newest start of the receiver, as far as the sender has met it (`storage/boot_history.py`).
        holds: whether the sender's folder has lived through what the receiver remembers of it.
        addresses: where the members are, by id, as far as it knows.
        voters: the ids of those with a vote; of a replica of release 0.1.0, all members that it knows.
        witness: whether it knows the messages of `peers/boot_id_relay.py`, which release 0.1.0 does not.
        knows_tls: whether it knows TLS, and the proofs of several secrets; release 0.1.0 does not.
        wants_tls: it has dialled, and plain text is right only if the receiver knows no TLS.
        certificate: the hash of the one that it has seen, or shown; empty without TLS.
        folder: where its data folder is; empty if it must not be given a place by itself.
        awaits: an empty folder may take the place of the receiver, or the receiver may join, and that is
            committed.
        proves_first: the sender can prove the secret before it is told anything, which release 0.2.0 cannot.
    """

    version: int
    sender: str
    name: str
    receiver: str
    identity: str
    start: str
    epoch: int
    names: list[str]
    members: dict[str, str]
    is_member: bool
    removed: bool
    remembers: list[str]
    holds: bool
    peer_address: str
    client_address: str
    addresses: dict[str, str]
    voters: list[str]
    nonce: bytes
    witness: bool = True
    knows_tls: bool = True
    wants_tls: bool = False
    certificate: bytes = b""
    folder: str = ""
    awaits: bool = False
    proves_first: bool = False

    @property
    def contact(self) -> Contact:
        """What the members write into the log about it."""
        return Contact(self.name, self.identity, self.peer_address, self.client_address, self.folder)

    @property
    def joins(self) -> bool:
        """Whether its cluster began without it."""
        return self.sender != self.name

    @property
    def receiver_identity(self) -> str:
        """The identity by which the sender knows the receiver; empty if it does not say."""
        return self.remembers[0] if self.remembers else self.members.get(self.receiver, "")


# Each field with its type; of a list or a dict, the type of its items is checked apart.
_FIELDS: Final = {name: get_origin(hint) or hint for name, hint in get_type_hints(PeerHello).items()}
_BOOT_ID_FIELD: Final = "incarnation"  # so release 0.1.0 calls the start of a replica


def encode_hello(hello: PeerHello) -> bytes:
    """Return a profile as it is sent."""
    fields = {_BOOT_ID_FIELD if name == "start" else name: value for name, value in asdict(hello).items()}
    packed: bytes = msgpack.packb({"magic": PEER_MAGIC, **fields})
    return packed


def is_printable(value: Any) -> bool:
    """Whether this is a text that can be shown: it may come to terminals, logs and commands to copy."""
    return type(value) is str and len(value) <= TEXT_LENGTH_MAX and value.isprintable()


def _all_printable(items: Any) -> bool:
    return all(map(is_printable, items))


def parse_hello(packed: bytes) -> PeerHello:
    """Return the profile in `packed`.

    Raises:
        FrameError: it is malformed.
        Refused: it is of another version.
    """
    fields = decode_payload(packed)
    if type(fields) is not dict or fields.pop("magic", None) != PEER_MAGIC:
        raise FrameError("not a profile of a replica")
    if type(fields.get("version")) is int and fields["version"] != PEER_VERSION:
        raise PeerUnauthenticated(
            f"peer protocol version {fields['version']} is not {PEER_VERSION}: "
            "the replicas have releases that cannot work together"
        )
    # A later release may say more, and an earlier one less: replicas of both must be able to connect.
    absent = {"witness": False, "knows_tls": False, "wants_tls": False, "certificate": b""}
    absent |= {"folder": "", "awaits": False, "proves_first": False}
    fields = {**absent, **fields, "start": fields.get(_BOOT_ID_FIELD)}
    if "voters" not in fields and type(fields.get("addresses")) is dict:
        fields["voters"] = [fields.get("sender"), *fields["addresses"]]
    if any(type(fields.get(key)) is not kind for key, kind in _FIELDS.items()):
        raise FrameError("malformed profile")
    if not is_printable(fields["folder"]):
        fields["folder"] = ""  # then an operator must order that it gets its place again
    hello = PeerHello(**{key: fields[key] for key in _FIELDS})
    texts = [
        hello.names,
        hello.members,
        hello.members.values(),
        hello.addresses,
        hello.addresses.values(),
        hello.voters,
        hello.remembers,
        [hello.name, hello.identity, hello.start, hello.receiver],
        [hello.peer_address, hello.client_address],
    ]
    if (
        any(len(items) > NAMES_MAX for items in texts)
        or len(hello.nonce) != NONCE_BYTES
        or not all(map(_all_printable, texts))
        or len(hello.remembers) not in (0, 2)
        or hello.sender != id_of(hello.name, hello.identity, joins=hello.joins)
    ):
        raise FrameError("malformed profile")
    return hello
