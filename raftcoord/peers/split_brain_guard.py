"""Keeps a replica from serving beside a cluster that lives.

It may have begun one by mistake where it is to join another one, or may have the data of one that was taken
for lost. Both clusters would serve the clients, and give the same locks to them.

Invariants:
  1. Only a replica that has proved the secret is believed when it says to which cluster it belongs.
  2. A replica that asks stores nothing, and neither does the one that answers.
"""

from __future__ import annotations

import asyncio
import logging
from collections.abc import Collection, Sequence
from typing import Any

from raftcoord.members.address_book import AddressBook
from raftcoord.members.admission import Admission
from raftcoord.members.bootstrap import Bootstrap
from raftcoord.members.membership import is_same_host
from raftcoord.members.membership_log import MembershipLog
from raftcoord.members.peer_hello import PeerHello, Refused, parse_profile
from raftcoord.peers.dialling import dial
from raftcoord.peers.handshake import Handshake
from raftcoord.protocol.frames import FrameDecoder, FrameError, encode_frame
from raftcoord.runtime import Network, Runtime
from raftcoord.runtime.tls import certificate_of
from raftcoord.storage.data_directory import DataDirectory
from raftcoord.storage.eligibility import Condition

logger = logging.getLogger(__name__)

ANSWER_S = 2.0
ASK_EVERY_S = 0.5
OTHERS_RETURN_S = 10.0  # as a restart takes
_PROFILE_BYTES_MAX = 64 * 1024


async def refuse_own_cluster(
    join: Sequence[str],
    *,
    bootstrap: Bootstrap,
    admission: Admission,
    membership_log: MembershipLog,
    contacts: AddressBook,
    handshake: Handshake,
    network: Network,
) -> None:
    """Raise DataFolderError if `join` names another cluster than the one that this replica has begun.

    If it names any member of the own cluster, all is well: it is in the settings for the day on which the
    folder is lost. Members may have moved. So whoever is at an address that is not known is asked; if nobody
    answers, the replica goes on.
    """
    others = [address for address in join if address != contacts.own_address]
    if (
        not others
        or bootstrap.joins
        or not bootstrap.is_formed
        or contacts.knows_any(others, membership_log.latest)
    ):
        return
    if not admission.is_alone:
        profiles = await asyncio.gather(*(_ask(address, handshake, network) for address in others))
        clusters = [profile.members for profile in profiles if profile is not None]
        if not clusters or bootstrap.recorded in clusters:
            return
    admission.apply_policy(Condition.ASTRAY)


async def refuse_beside_older(
    folder: DataDirectory, admission: Admission, own_address: str, handshake: Handshake, runtime: Runtime
) -> None:
    """Raise FatalError if the cluster from which this one was restored still runs.

    It is asked only before this one first serves: from then on, members of the older one are sent away. If
    some of them run, others may just restart: so they are asked for a while.
    """
    voters = folder.owner.older  # their last known addresses; the replicas that respond may know more
    until = runtime.clock.now() + OTHERS_RETURN_S
    while True:
        asked, answers = {own_address, ""}, list[PeerHello]()
        while to_ask := {*voters, *(each for one in answers for each in one.addresses.values())} - asked:
            asked |= to_ask
            questions = (_ask(address, handshake, runtime.network) for address in sorted(to_ask))
            answers += [profile for profile in await asyncio.gather(*questions) if profile is not None]
        living = [*{hello.identity: hello for hello in answers if admission.is_older(hello)}.values()]
        if not living or 2 * len(living) > len(voters) or runtime.clock.now() > until:
            break
        await asyncio.sleep(ASK_EVERY_S)
    check_predecessor(folder, admission, living, own_address)


def check_predecessor(
    folder: DataDirectory, admission: Admission, living: Collection[PeerHello], own_address: str
) -> None:
    """Decide whether a restored replica may serve, given the running members of the predecessor cluster.

    If those members are a quorum, there would be two clusters. On another host this cluster is a copy, for
    example for a test, and the predecessor's clients do not find it. On the same host it never serves, even
    if that quorum is later unreachable for a moment.

    Raises:
        FatalError: this replica must not serve.
    """
    is_copy = 2 * len(living) > len(folder.owner.older)
    if is_copy:
        found = ", ".join(sorted(f"{each.name} ({each.peer_address})" for each in living))
        is_same = any(is_same_host(own_address, address) for address in folder.owner.older)
        admission.apply_policy(Condition.COPIED | Condition.SAME_HOST.when(is_same), own_address, found)
        logger.warning("copy_of_a_cluster_that_runs members=%r", found)
    folder.record_begin(is_copy=is_copy)


async def _ask(address: str, handshake: Handshake, network: Network) -> PeerHello | None:
    """Return what the member at an address says of itself; None if there is none."""
    question = _Question(handshake)
    try:
        async with asyncio.timeout(ANSWER_S):
            await dial(network, question, address, handshake.certificate)
            return await question.answer
    except (OSError, ValueError):  # the latter if a host cannot be a name
        return None
    finally:
        question.close()


class _Question(asyncio.Protocol):
    """A handshake that ends when the other side has said who it is, and has proved the secret."""

    def __init__(self, handshake: Handshake) -> None:
        self.answer: asyncio.Future[PeerHello | None] = asyncio.get_running_loop().create_future()
        self._handshake = handshake
        self._profile, self._is_proven = b"", False
        self._decoder = FrameDecoder(_PROFILE_BYTES_MAX)
        self._transport: Any = None

    def connection_made(self, transport: asyncio.BaseTransport) -> None:
        self._transport = transport
        self._ask(is_blank=self._handshake.is_guarded)

    def _ask(self, *, is_blank: bool) -> None:
        make = self._handshake.make_blank if is_blank else self._handshake.make_question
        self._profile = make(certificate=certificate_of(self._transport))
        self._transport.write(encode_frame([self._profile]))

    def data_received(self, data: bytes) -> None:
        try:
            for frame in self._decoder.feed(data):
                self._hear(frame)
        except (FrameError, Refused):
            self._finish(None)

    def _hear(self, frame: Any) -> None:
        if type(frame) is not list or len(frame) != 2 or type(frame[0]) is not bytes:
            self._finish(None)
            return
        secret = self._handshake.check_proof(b"acceptor", self._profile, *frame)
        profile = parse_profile(frame[0])
        self._handshake.check_certificate(profile, certificate_of(self._transport), wants_tls=False)
        was_proven, self._is_proven = self._is_proven, True
        if was_proven or not profile.proves_first:
            self._finish(profile)
        else:  # it says who it is once this side has proved itself, too
            proof = self._handshake.proof(b"dialer", self._profile, frame[0], secret)
            self._transport.write(encode_frame([proof]))
            self._ask(is_blank=False)

    def connection_lost(self, error: Exception | None) -> None:
        self._finish(None)

    def _finish(self, profile: PeerHello | None) -> None:
        if not self.answer.done():
            self.answer.set_result(profile)

    def close(self) -> None:
        """Close the connection, if there is one."""
        if self._transport is not None:
            self._transport.close()
