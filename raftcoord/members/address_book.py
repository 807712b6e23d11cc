"""Where replicas may be found.

Addresses are hints. They come from the configuration, from the log, from the replica itself and from others,
and any of them may be old: they are tried in turn. Who answers is settled by the handshake.

Invariants:
  1. What a replica says of itself comes before what others say of it.
  2. At most `TOLD_MAX` addresses of a replica, and `REPLICAS_MAX` replicas, are remembered.
"""

from __future__ import annotations

from collections.abc import Collection, Mapping
from typing import Final

from raftcoord.members.membership import Contact, Membership
from raftcoord.members.peer_hello import NAMES_MAX, PeerHello
from raftcoord.protocol.addresses import parse_address

TOLD_MAX: Final = 4
REPLICAS_MAX: Final = 256


class AddressBook:
    """Addresses by id.

    Args:
        own_address: where others reach this replica.
        configured: addresses by name, as in the configuration.

    Attributes:
        introduced: what each replica said of itself when it connected last.
        views: who has a vote, as each member said when it connected last.
        witnesses: who knows the messages of `peers/boot_id_relay.py`.
        lost: what a replica with an empty folder said that was found in the place of another one.
        folder: where the data folder of this replica is.
        has_news: an address was told that may help to find a replica.
        has_lost: one of the `lost` was found since `MemberChanges` looked last.
    """

    def __init__(
        self, own_address: str = "", configured: Mapping[str, str] | None = None, data_dir: str = ""
    ) -> None:
        self.own_address, self.data_dir = own_address, data_dir
        self._configured = dict(configured or {})
        self._hints: dict[str, list[str]] = {}
        self.peer_contacts: dict[str, Contact] = {}
        self.voter_views: dict[str, frozenset[str]] = {}
        self.relay_capable: set[str] = set()
        self.wiped_peers: dict[str, Contact] = {}
        self.has_new_addresses = self.has_wiped_peers = False

    def __repr__(self) -> str:
        return f"<AddressBook of {self.own_address} told={self._hints}>"

    def record_hello(self, hello: PeerHello) -> None:
        """A replica has connected, and says where it is, and where others are."""
        self.peer_contacts[hello.sender] = hello.contact
        self.wiped_peers.pop(hello.sender, None)
        (self.relay_capable.add if hello.witness else self.relay_capable.discard)(hello.sender)
        if hello.is_member:
            self.voter_views[hello.sender] = frozenset(hello.voters)
        self._add_hint(hello.sender, hello.peer_address, first=True)
        self.add_hints(hello.addresses)

    def record_wiped_peer(self, hello: PeerHello) -> None:
        """A replica has proved itself that has only the name and the address of the one that was sought."""
        if hello.folder:
            self.wiped_peers[hello.sender] = hello.contact
            self.has_wiped_peers = True

    def add_hints(self, addresses: Mapping[str, str]) -> None:
        """A replica says where others are, by id."""
        for identifier, address in addresses.items():
            self._add_hint(identifier, address, first=False)

    def _add_hint(self, identifier: str, address: str, *, first: bool) -> None:
        if not _is_address(address) or address == self.own_address:
            return
        hints = self._hints.pop(identifier, [])
        self.has_new_addresses = self.has_new_addresses or address not in hints
        if address not in hints or first:
            rest = [each for each in hints if each != address]
            hints = [address, *rest] if first else [*rest[:1], address, *rest[1:]]
        self._hints[identifier] = hints[:TOLD_MAX]  # the last one by now
        while len(self._hints) > REPLICAS_MAX:
            oldest = next(iter(self._hints))
            del self._hints[oldest]
            self.peer_contacts.pop(oldest, None)
            self.voter_views.pop(oldest, None)
            self.relay_capable.discard(oldest)
            self.wiped_peers.pop(oldest, None)

    def addresses_of(self, identifier: str, name: str, logged: str = "") -> tuple[str, ...]:
        """Return where a replica may be, the best hint first."""
        hints = [*self._hints.get(identifier, []), logged, self._configured.get(name, "")]
        return tuple(dict.fromkeys(address for address in hints if address and _is_address(address)))

    def client_address_of(self, identifier: str, logged: str = "") -> str:
        """Return where a replica listens for clients: what it said last, or what the log says."""
        contact = self.peer_contacts.get(identifier)
        return logged if contact is None else contact.client_address

    def member_addresses(self, membership: Membership) -> dict[str, str]:
        """Return one address for each member that has any."""
        hints = {
            member.id: self.addresses_of(member.id, member.name, member.peer_address)
            for member in membership.members
        }
        return {identifier: addresses[0] for identifier, addresses in hints.items() if addresses}

    def contains_any(self, addresses: Collection[str], membership: Membership) -> bool:
        """Whether another member, or a replica that may join, is at one of these addresses."""
        known = {each.peer_address for each in membership.expected}
        for member in membership.members:
            known.update(self.addresses_of(member.id, member.name, member.peer_address))
        return not known.isdisjoint({*addresses} - {self.own_address})

    def dial_targets(self, own_id: str, membership: Membership) -> dict[str, tuple[str, ...]]:
        """Return with whom a replica should be connected, and where to look for them.

        A member seeks all others. If this replica is no member by its own log, that log may be very old:
        then it seeks those of whom it was told.
        """
        if membership.find(own_id) is None and self._hints:
            return {each: self.addresses_of(each, "") for each in list(self._hints)[-NAMES_MAX:]}
        return {
            member.id: self.addresses_of(member.id, member.name, member.peer_address)
            for member in membership.members
            if member.id != own_id
        }


def _is_address(text: str) -> bool:
    try:
        parse_address(text)
    except ValueError:
        return False
    return True
