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
        self, own_address: str = "", configured: Mapping[str, str] | None = None, folder: str = ""
    ) -> None:
        self.own_address, self.folder = own_address, folder
        self._configured = dict(configured or {})
        self._told: dict[str, list[str]] = {}
        self.introduced: dict[str, Contact] = {}
        self.views: dict[str, frozenset[str]] = {}
        self.witnesses: set[str] = set()
        self.lost: dict[str, Contact] = {}
        self.has_news = self.has_lost = False

    def __repr__(self) -> str:
        return f"<Contacts of {self.own_address} told={self._told}>"

    def hear(self, profile: PeerHello) -> None:
        """A replica has connected, and says where it is, and where others are."""
        self.introduced[profile.sender] = profile.contact
        self.lost.pop(profile.sender, None)
        (self.witnesses.add if profile.witness else self.witnesses.discard)(profile.sender)
        if profile.is_member:
            self.views[profile.sender] = frozenset(profile.voters)
        self._note(profile.sender, profile.peer_address, first=True)
        self.hear_of_others(profile.addresses)

    def find_lost(self, profile: PeerHello) -> None:
        """A replica has proved itself that has only the name and the address of the one that was sought."""
        if profile.folder:
            self.lost[profile.sender] = profile.contact
            self.has_lost = True

    def hear_of_others(self, addresses: Mapping[str, str]) -> None:
        """A replica says where others are, by id."""
        for identifier, address in addresses.items():
            self._note(identifier, address, first=False)

    def _note(self, identifier: str, address: str, *, first: bool) -> None:
        if not _is_address(address) or address == self.own_address:
            return
        told = self._told.pop(identifier, [])
        self.has_news = self.has_news or address not in told
        if address not in told or first:
            rest = [each for each in told if each != address]
            told = [address, *rest] if first else [*rest[:1], address, *rest[1:]]
        self._told[identifier] = told[:TOLD_MAX]  # the last one by now
        while len(self._told) > REPLICAS_MAX:
            oldest = next(iter(self._told))
            del self._told[oldest]
            self.introduced.pop(oldest, None)
            self.views.pop(oldest, None)
            self.witnesses.discard(oldest)
            self.lost.pop(oldest, None)

    def addresses_of(self, identifier: str, name: str, logged: str = "") -> tuple[str, ...]:
        """Return where a replica may be, the best hint first."""
        hints = [*self._told.get(identifier, []), logged, self._configured.get(name, "")]
        return tuple(dict.fromkeys(address for address in hints if address and _is_address(address)))

    def client_address_of(self, identifier: str, logged: str = "") -> str:
        """Return where a replica listens for clients: what it said last, or what the log says."""
        said = self.introduced.get(identifier)
        return logged if said is None else said.client_address

    def known(self, membership: Membership) -> dict[str, str]:
        """Return one address for each member that has any."""
        hints = {
            member.id: self.addresses_of(member.id, member.name, member.peer_address)
            for member in membership.members
        }
        return {identifier: found[0] for identifier, found in hints.items() if found}

    def knows_any(self, addresses: Collection[str], membership: Membership) -> bool:
        """Whether another member, or a replica that may join, is at one of these addresses."""
        known = {each.peer_address for each in membership.expected}
        for member in membership.members:
            known.update(self.addresses_of(member.id, member.name, member.peer_address))
        return not known.isdisjoint({*addresses} - {self.own_address})

    def to_seek(self, own_id: str, membership: Membership) -> dict[str, tuple[str, ...]]:
        """Return with whom a replica should be connected, and where to look for them.

        A member seeks all others. If this replica is no member by its own log, that log may be very old:
        then it seeks those of whom it was told.
        """
        if membership.find(own_id) is None and self._told:
            return {each: self.addresses_of(each, "") for each in list(self._told)[-NAMES_MAX:]}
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
