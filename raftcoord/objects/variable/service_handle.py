"""Where a service can be reached, for asyncio: its programs say so, and others pick one.

Invariants:
  1. An address belongs to the session of its program. If that crashes, the address goes with it.
  2. After `leave` the address does not come back, and neither does that of a `register` that was interrupted.
  3. A program that lives is registered again in each new session, however often that is refused. A forked
     child neither registers nor removes what its parent has registered.
  4. `addresses` and `pick` know what was registered, and what has left, before the call: the leader says what
     is new since the copy that the object keeps. Only while no replica answers, `pick` takes that as it is.
"""

from __future__ import annotations

import asyncio
import re
from typing import Any, ClassVar, Final, NamedTuple

from raftcoord.client.background import OfProcess, Refusals, UnderWay
from raftcoord.client.client import Client
from raftcoord.client.deadline import Deadline
from raftcoord.client.handle import Handle
from raftcoord.client.logs import get_logger
from raftcoord.client.session.grant_handoff import undo_unless_accepted
from raftcoord.client.session.state import ClientSession
from raftcoord.client.states import ClientState
from raftcoord.client.timeouts import Timeout
from raftcoord.objects.store.names_handle import Names, name_within
from raftcoord.objects.store.operations import Changes
from raftcoord.objects.variable.handle import Variable
from raftcoord.protocol.errors import Indeterminate, RaftcoordError
from raftcoord.protocol.public import public
from raftcoord.protocol.values import Name, pack_name, unpack_value

logger = get_logger(__name__)
_ID_BYTES: Final = 16
_ID: Final = re.compile(f"[0-9a-f]{{{2 * _ID_BYTES}}}")
_LOOK_AGAIN_S: Final = 0.2  # if no replica can tell of the next change
_PATIENCE_S: Final = 3.0  # longer than an election: then `pick` takes an address that was there before


class _Offer(NamedTuple):
    """An address that this program has registered."""

    variable: Variable[Any]
    address: Any


class _Copy(NamedTuple):
    """All addresses as of a number that the store gave out; it never changes, so that any task may use it."""

    number: int
    addresses: dict[Name, Any]  # by the names of their variables


@public("raftcoord.aio")
class Service(Handle):
    """The addresses of all programs that offer a service. Each is an ephemeral variable below `name/`.

    Args:
        name: a str, such as "web".
        client: the client to use; None takes the current one.
    """

    KIND: ClassVar[str] = "service"

    def __init__(self, name: str, client: Client | None = None) -> None:
        if not isinstance(name, str):
            raise TypeError(f"the name of a service is a str, not {type(name).__qualname__}")
        super().__init__(name, client)
        self._folder = f"{name}/"
        self._offer: OfProcess[_Offer] = OfProcess()
        self._offered_in: ClientSession | None = None  # the last session in which that was renewed
        self._renewal: UnderWay[asyncio.Task[None]] = UnderWay()
        self._copy: _Copy | None = None
        self._is_cut_off = False  # no replica has answered the last `pick`

    async def register(self, address: Any, timeout: Timeout = None) -> Service:
        """Offer the service at this address until `leave`, or until the end of a `with` block.

        If the client's session ends, the address is missing until the client has a new one. A forked process
        does not offer the service; it may call `register` itself.
        """
        if self._offer.here is not None:
            raise RuntimeError(f"{self._what} is registered by this object already; make another one")
        identifier = self._client.rng.token(_ID_BYTES).hex()
        own: Variable[Any] = Variable(f"{self._folder}{identifier}", self._client)
        try:
            await own.set(address, timeout, ephemeral=True)
        except (Indeterminate, asyncio.CancelledError):
            if self._client.state is not ClientState.NEW:  # else nothing was sent
                # In a task of its own, because this one may have been cancelled. The client repeats the call.
                self._client.core.background.start(_withdraw(own))
                await asyncio.sleep(0)
            raise
        self._offer.here, self._offered_in = _Offer(own, address), None
        self._client.remove_listener(self._on_state)  # which a forked child has inherited
        self._client.add_listener(self._on_state)
        undo_unless_accepted(self._leave_soon)
        return self

    async def leave(self, timeout: Timeout = None) -> None:
        """Offer the service no more."""
        own = self._forget_offer()
        if own is not None:
            await own.delete(timeout)

    def _leave_soon(self) -> None:
        if (own := self._forget_offer()) is not None:
            self._client.core.background.start(_withdraw(own))

    def _forget_offer(self) -> Variable[Any] | None:
        offer, self._offer.here = self._offer.here, None
        self._client.remove_listener(self._on_state)
        self._stop_renewal()
        return None if offer is None else offer.variable

    async def __aenter__(self) -> Service:
        return self

    async def __aexit__(self, *error: object) -> None:
        await self.leave()

    async def addresses(self, timeout: Timeout = None) -> list[Any]:
        """Return all addresses, as they are now."""
        copy = await self._newest(self._deadline(timeout))
        return list(copy.addresses.values())

    async def pick(self, timeout: Timeout = None) -> Any:
        """Return the address of one program, at random; wait until there is one.

        While no replica can be reached, it is one that this object knows from before.

        Raises:
            CallTimeout: no program offers the service in time.
        """
        deadline = self._deadline(timeout)
        while not (copy := await self._newest_known(deadline)).addresses:
            if deadline.timeout_s == 0 or not await self._has_news(copy, deadline):
                raise self._late_error("was offered by no program", deadline)
        addresses = list(copy.addresses.values())
        return addresses[int(self._client.rng.random() * len(addresses))]

    async def _newest_known(self, deadline: Deadline) -> _Copy:
        """Return a copy of the present state; in an outage the last one, if that has an address."""
        known = self._copy
        if known is None or not known.addresses:
            return await self._newest(deadline)
        if self._is_cut_off and self._client.state is not ClientState.CONNECTED:
            return known
        try:
            async with asyncio.timeout(_PATIENCE_S):
                copy = await self._newest(deadline)
        except TimeoutError as error:
            logger.warning("service_not_asked name=%r error=%r", self._name, error)
            self._is_cut_off = True
            return known
        self._is_cut_off = False
        return copy

    async def _newest(self, deadline: Deadline) -> _Copy:
        """Return a copy of the state that the leader has now."""
        while (copy := self._copy) is not None:
            number, changes = await self._call(self._changes_since(copy), deadline)
            if changes is None or number < copy.number:  # it does not remember them, or is another store
                break
            packed = {name_within(self._client.namespace, name): value for name, value, _ in changes}
            ours = {name: value for name, value in packed.items() if self._is_address(name)}
            addresses = {name: value for name, value in copy.addresses.items() if name not in ours}
            addresses |= {name: unpack_value(value) for name, value in ours.items() if value is not None}
            self._copy = copy = _Copy(number, addresses)
            if not changes or number > changes[-1][2]:  # else the answer may have had no room for more
                return copy
        names = Names(
            self._client, self._folder, kind="variable", values=True, timeout=deadline.left_s() or None
        )
        addresses = {info.name: info.value async for info in names if self._is_address(info.name)}
        self._copy = _Copy(names.number, addresses)
        # Something may have changed behind the first page while the others were read.
        return self._copy if names.last_number == names.number else await self._newest(deadline)

    def _changes_since(self, copy: _Copy) -> Changes:
        namespace = self._client.namespace
        return Changes(None if namespace is None else pack_name(namespace), self._folder, copy.number)

    def _is_address(self, name: Name) -> bool:
        """Whether a variable of the folder is an address: other variables and services may be there, too."""
        return _ID.fullmatch(str(name), len(self._folder)) is not None

    async def _has_news(self, copy: _Copy, deadline: Deadline) -> bool:
        """Wait until something may have changed since a copy; return False if that took too long."""
        asked = await self._client.follow(self._changes_since(copy))
        try:
            await asyncio.wait({asked}, timeout=deadline.left_s())
        finally:
            asked.cancel()
        if not asked.done():
            return False
        answer = None if asked.cancelled() else asked.result()
        if answer is not None and answer[0]:  # no replica can tell, or it is behind
            left_s = deadline.left_s()
            await asyncio.sleep(_LOOK_AGAIN_S if left_s is None else min(_LOOK_AGAIN_S, left_s))
        return True

    def _on_state(self, state: ClientState) -> None:
        offer = self._offer.here
        if state is ClientState.CONNECTED and offer and self._client.core.session is not self._offered_in:
            self._stop_renewal()
            self._renewal.here = self._client.core.background.start(self._renew(offer))

    def _stop_renewal(self) -> None:
        if (renewal := self._renewal.here) is not None:
            renewal.cancel()

    async def _renew(self, offer: _Offer) -> None:
        """Set the address again until that has worked in the present session."""
        refusals = Refusals(self._what, self._client.rng)
        while self._client.core.session is not self._offered_in:
            session = self._client.core.session
            try:
                await offer.variable.set(offer.address, ephemeral=True)
            except RaftcoordError as error:
                await asyncio.sleep(refusals.pause_s(error))
            else:
                refusals.end()
                self._offered_in = session  # if it has ended meanwhile, the address has, too


async def _withdraw(own: Variable[Any]) -> None:
    try:
        await own.delete()
    except RaftcoordError as error:  # then it ends with the session
        logger.info("service_not_withdrawn name=%r error=%r", own.name, error)
