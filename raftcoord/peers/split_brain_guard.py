"""Split-brain protection: startup checks that keep a replica from serving beside a live cluster.

A replica may have bootstrapped by mistake when it should have joined, or may have been restored from a
cluster that was wrongly presumed lost. Both clusters would then serve clients and grant the same locks. Raft
cannot prevent this, because each cluster has its own quorum. See also `members/bootstrap.py` and
`members/admission.py`.

Invariants:
  1. A replica's claim to belong to a cluster is trusted only after it has authenticated.
  2. A probe stores nothing on either side.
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
from raftcoord.members.peer_hello import PeerHello, PeerRejected, parse_hello
from raftcoord.peers.dialling import dial
from raftcoord.peers.handshake import Handshake
from raftcoord.protocol.frames import FrameDecoder, FrameError, encode_frame
from raftcoord.runtime import Network, Runtime
from raftcoord.runtime.tls import channel_binding
from raftcoord.storage.data_directory import DataDirectory
from raftcoord.storage.eligibility import Condition

logger = logging.getLogger(__name__)

PROBE_TIMEOUT_S = 2.0
PROBE_INTERVAL_S = 0.5
PREDECESSOR_RESTART_S = 10.0  # time allowed for the predecessor's members to restart
_HELLO_BYTES_MAX = 64 * 1024


async def check_join_target(
    join: Sequence[str],
    *,
    bootstrap: Bootstrap,
    admission: Admission,
    membership_log: MembershipLog,
    address_book: AddressBook,
    handshake: Handshake,
    network: Network,
) -> None:
    """Raise DataDirectoryError if `join` points to a different cluster than this replica bootstrapped.

    `join` may name members of this replica's own cluster, in case its data directory is lost one day. Members
    can move, so unknown addresses are probed, and the replica continues if none responds. A replica that
    never had another member stops without probing.
    """
    others = [address for address in join if address != address_book.own_address]
    if (
        not others
        or bootstrap.joins
        or not bootstrap.is_bootstrapped
        or address_book.contains_any(others, membership_log.latest)
    ):
        return
    if not admission.is_singleton:
        hellos = await asyncio.gather(*(_probe(address, handshake, network) for address in others))
        clusters = [hello.members for hello in hellos if hello is not None]
        if not clusters or bootstrap.stored_identities in clusters:
            return
    admission.apply_policy(Condition.WRONG_CLUSTER)


async def probe_predecessor(
    directory: DataDirectory, admission: Admission, own_address: str, handshake: Handshake, runtime: Runtime
) -> None:
    """Raise FatalError if the cluster from which this one was restored is still running.

    The check runs only before this cluster first serves. After that, the predecessor's members are evicted
    when they connect. If only a minority responds, the rest may be restarting, so probing continues for up to
    `PREDECESSOR_RESTART_S`.
    """
    voters = directory.owner.older  # their last known addresses; responses may reveal more
    until = runtime.clock.now() + PREDECESSOR_RESTART_S
    while True:
        probed, responses = {own_address, ""}, list[PeerHello]()
        while (
            to_probe := {*voters, *(each for response in responses for each in response.addresses.values())}
            - probed
        ):
            probed |= to_probe
            probes = (_probe(address, handshake, runtime.network) for address in sorted(to_probe))
            responses += [reply for reply in await asyncio.gather(*probes) if reply is not None]
        live_members = [
            *{hello.identity: hello for hello in responses if admission.is_predecessor_member(hello)}.values()
        ]
        if not live_members or 2 * len(live_members) > len(voters) or runtime.clock.now() > until:
            break
        await asyncio.sleep(PROBE_INTERVAL_S)
    check_predecessor(directory, admission, live_members, own_address)


def check_predecessor(
    directory: DataDirectory, admission: Admission, live_members: Collection[PeerHello], own_address: str
) -> None:
    """Decide whether a restored replica may serve, given the running members of the predecessor cluster.

    If those members are a quorum, there would be two clusters. On another host this cluster is a copy, for
    example for a test, and the predecessor's clients do not find it. On the same host it never serves, even
    if that quorum is later unreachable for a moment.

    Raises:
        FatalError: this replica must not serve.
    """
    is_copy = 2 * len(live_members) > len(directory.owner.older)
    # A live quorum of the predecessor can still commit. If its clients could reach us too, one client could
    # acquire a lock there while another acquires the same lock here.
    if is_copy:
        member_list = ", ".join(sorted(f"{each.name} ({each.peer_address})" for each in live_members))
        is_same = any(is_same_host(own_address, address) for address in directory.owner.older)
        admission.apply_policy(
            Condition.PREDECESSOR_RUNNING | Condition.SAME_HOST.when(is_same), own_address, member_list
        )
        logger.warning("copy_of_a_cluster_that_runs members=%r", member_list)
    directory.record_first_serve(is_copy=is_copy)


async def _probe(address: str, handshake: Handshake, network: Network) -> PeerHello | None:
    """Return the authenticated hello of the replica at `address`, or None if the probe fails."""
    probe = _ProbeProtocol(handshake)
    try:
        async with asyncio.timeout(PROBE_TIMEOUT_S):
            await dial(network, probe, address, handshake.certificate)
            return await probe.response
    except (OSError, ValueError):  # ValueError: invalid host name
        return None
    finally:
        probe.close()


class _ProbeProtocol(asyncio.Protocol):
    """A partial handshake that ends once the acceptor has authenticated and identified itself."""

    def __init__(self, handshake: Handshake) -> None:
        self.response: asyncio.Future[PeerHello | None] = asyncio.get_running_loop().create_future()
        self._handshake = handshake
        self._own_hello, self._is_authenticated = b"", False
        self._decoder = FrameDecoder(_HELLO_BYTES_MAX)
        self._transport: Any = None

    def connection_made(self, transport: asyncio.BaseTransport) -> None:
        self._transport = transport
        self._send_hello(is_anonymous=self._handshake.requires_preauth)

    def _send_hello(self, *, is_anonymous: bool) -> None:
        make = self._handshake.make_anonymous_hello if is_anonymous else self._handshake.make_probe_hello
        self._own_hello = make(certificate=channel_binding(self._transport))
        self._transport.write(encode_frame([self._own_hello]))

    def data_received(self, data: bytes) -> None:
        try:
            for frame in self._decoder.feed(data):
                self._on_frame(frame)
        except (FrameError, PeerRejected):
            self._finish(None)

    def _on_frame(self, frame: Any) -> None:
        if type(frame) is not list or len(frame) != 2 or type(frame[0]) is not bytes:
            self._finish(None)
            return
        secret = self._handshake.check_proof(b"acceptor", self._own_hello, *frame)
        hello = parse_hello(frame[0])
        self._handshake.check_certificate(hello, channel_binding(self._transport), wants_tls=False)
        was_authenticated, self._is_authenticated = self._is_authenticated, True
        if was_authenticated or not hello.proves_first:
            self._finish(hello)
        else:  # it identifies itself only after we have authenticated too
            proof = self._handshake.proof(b"dialer", self._own_hello, frame[0], secret)
            self._transport.write(encode_frame([proof]))
            self._send_hello(is_anonymous=False)

    def connection_lost(self, error: Exception | None) -> None:
        self._finish(None)

    def _finish(self, hello: PeerHello | None) -> None:
        if not self.response.done():
            self.response.set_result(hello)

    def close(self) -> None:
        """Close the connection, if there is one."""
        if self._transport is not None:
            self._transport.close()
