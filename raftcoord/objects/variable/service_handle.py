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

from raftcoord.client.background import BackgroundRetry, LoopLocal, ProcessLocal
from raftcoord.client.client import Client
from raftcoord.client.deadline import Deadline
from raftcoord.client.handle import Handle
from raftcoord.client.logs import get_logger
from raftcoord.client.session.grant_handoff import undo_unless_accepted
from raftcoord.client.session.state import ClientSession
from raftcoord.client.states import ClientState
from raftcoord.client.timeouts import Timeout
from raftcoord.objects.store.names_handle import NameListing, strip_namespace
from raftcoord.objects.store.operations import Changes
from raftcoord.objects.variable.handle import Variable
from raftcoord.protocol.errors import Indeterminate, RaftcoordError
from raftcoord.protocol.public import public
from raftcoord.protocol.values import Name, pack_name, unpack_value

logger = get_logger(__name__)
_ID_BYTES: Final = 16
_ID: Final = re.compile(f"[0-9a-f]{{{2 * _ID_BYTES}}}")
_RETRY_DELAY_S: Final = 0.2  # if no replica can tell of the next change
_STALE_FALLBACK_S: Final = 3.0  # longer than an election: then `pick` takes an address that was there before


class _Registration(NamedTuple):
    """An address that this program has registered."""

    variable: Variable[Any]
    address: Any


class _AddressCache(NamedTuple):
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
        self._prefix = f"{name}/"
        self._registration: ProcessLocal[_Registration] = ProcessLocal()
        self._registered_session: ClientSession | None = None  # the last session in which that was renewed
        self._renewal: LoopLocal[asyncio.Task[None]] = LoopLocal()
        self._cache: _AddressCache | None = None
        self._is_unreachable = False  # no replica has answered the last `pick`

    async def register(self, address: Any, timeout: Timeout = None) -> Service:
        """Offer the service at this address until `leave`, or until the end of a `with` block.

        If the client's session ends, the address is missing until the client has a new one. A forked process
        does not offer the service; it may call `register` itself.
        """
        if self._registration.value is not None:
            raise RuntimeError(f"{self._what} is registered by this object already; make another one")
        identifier = self._client.rng.token(_ID_BYTES).hex()
        variable: Variable[Any] = Variable(f"{self._prefix}{identifier}", self._client)
        try:
            await variable.set(address, timeout, ephemeral=True)
        except (Indeterminate, asyncio.CancelledError):
            if self._client.state is not ClientState.NEW:  # else nothing was sent
                # In a task of its own, because this one may have been cancelled. The client repeats the call.
                self._client.core.background.start(_deregister(variable))
                await asyncio.sleep(0)
            raise
        self._registration.value, self._registered_session = _Registration(variable, address), None
        self._client.remove_listener(self._on_state)  # which a forked child has inherited
        self._client.add_listener(self._on_state)
        undo_unless_accepted(self._leave_soon)
        return self

    async def leave(self, timeout: Timeout = None) -> None:
        """Offer the service no more."""
        variable = self._clear_registration()
        if variable is not None:
            await variable.delete(timeout)

    def _leave_soon(self) -> None:
        if (variable := self._clear_registration()) is not None:
            self._client.core.background.start(_deregister(variable))

    def _clear_registration(self) -> Variable[Any] | None:
        registration, self._registration.value = self._registration.value, None
        self._client.remove_listener(self._on_state)
        self._stop_renewal()
        return None if registration is None else registration.variable

    async def __aenter__(self) -> Service:
        return self

    async def __aexit__(self, *error: object) -> None:
        await self.leave()

    async def addresses(self, timeout: Timeout = None) -> list[Any]:
        """Return all addresses, as they are now."""
        cache = await self._refresh(self._deadline(timeout))
        return list(cache.addresses.values())

    async def pick(self, timeout: Timeout = None) -> Any:
        """Return the address of one program, at random; wait until there is one.

        While no replica can be reached, it is one that this object knows from before.

        Raises:
            CallTimeout: no program offers the service in time.
        """
        deadline = self._deadline(timeout)
        while not (cache := await self._refresh_or_cached(deadline)).addresses:
            if deadline.timeout_s == 0 or not await self._wait_for_change(cache, deadline):
                raise self._timeout_error("was offered by no program", deadline)
        addresses = list(cache.addresses.values())
        return addresses[int(self._client.rng.random() * len(addresses))]

    async def _refresh_or_cached(self, deadline: Deadline) -> _AddressCache:
        """Return a copy of the present state; in an outage the last one, if that has an address."""
        cached = self._cache
        if cached is None or not cached.addresses:
            return await self._refresh(deadline)
        if self._is_unreachable and self._client.state is not ClientState.CONNECTED:
            return cached
        try:
            async with asyncio.timeout(_STALE_FALLBACK_S):
                cache = await self._refresh(deadline)
        except TimeoutError as error:
            logger.warning("service_not_asked name=%r error=%r", self._name, error)
            self._is_unreachable = True
            return cached
        self._is_unreachable = False
        return cache

    async def _refresh(self, deadline: Deadline) -> _AddressCache:
        """Return a copy of the state that the leader has now."""
        while (cache := self._cache) is not None:
            number, changes = await self._call(self._changes_since(cache), deadline)
            if changes is None or number < cache.number:  # it does not remember them, or is another store
                break
            packed = {strip_namespace(self._client.namespace, name): value for name, value, _ in changes}
            changed = {name: value for name, value in packed.items() if self._is_address(name)}
            addresses = {name: value for name, value in cache.addresses.items() if name not in changed}
            addresses |= {name: unpack_value(value) for name, value in changed.items() if value is not None}
            self._cache = cache = _AddressCache(number, addresses)
            if not changes or number > changes[-1][2]:  # else the answer may have had no room for more
                return cache
        names = NameListing(
            self._client, self._prefix, kind="variable", values=True, timeout=deadline.left_s() or None
        )
        addresses = {info.name: info.value async for info in names if self._is_address(info.name)}
        self._cache = _AddressCache(names.number, addresses)
        # Something may have changed behind the first page while the others were read.
        return self._cache if names.last_number == names.number else await self._refresh(deadline)

    def _changes_since(self, cache: _AddressCache) -> Changes:
        namespace = self._client.namespace
        return Changes(None if namespace is None else pack_name(namespace), self._prefix, cache.number)

    def _is_address(self, name: Name) -> bool:
        """Whether a variable of the folder is an address: other variables and services may be there, too."""
        return _ID.fullmatch(str(name), len(self._prefix)) is not None

    async def _wait_for_change(self, cache: _AddressCache, deadline: Deadline) -> bool:
        """Wait until something may have changed since a copy; return False if that took too long."""
        poll = await self._client.subscribe(self._changes_since(cache))
        try:
            await asyncio.wait({poll}, timeout=deadline.left_s())
        finally:
            poll.cancel()
        if not poll.done():
            return False
        response = None if poll.cancelled() else poll.result()
        if response is not None and response[0]:  # no replica can tell, or it is behind
            left_s = deadline.left_s()
            await asyncio.sleep(_RETRY_DELAY_S if left_s is None else min(_RETRY_DELAY_S, left_s))
        return True

    def _on_state(self, state: ClientState) -> None:
        registration = self._registration.value
        if (
            state is ClientState.CONNECTED
            and registration
            and self._client.core.session is not self._registered_session
        ):
            self._stop_renewal()
            self._renewal.value = self._client.core.background.start(self._renew(registration))

    def _stop_renewal(self) -> None:
        if (renewal := self._renewal.value) is not None:
            renewal.cancel()

    async def _renew(self, registration: _Registration) -> None:
        """Set the address again until that has worked in the present session."""
        refusals = BackgroundRetry(self._what, self._client.rng)
        while self._client.core.session is not self._registered_session:
            session = self._client.core.session
            try:
                await registration.variable.set(registration.address, ephemeral=True)
            except RaftcoordError as error:
                await asyncio.sleep(refusals.next_delay_s(error))
            else:
                refusals.reset()
                self._registered_session = session  # if it has ended meanwhile, the address has, too


async def _deregister(variable: Variable[Any]) -> None:
    try:
        await variable.delete()
    except RaftcoordError as error:  # then it ends with the session
        logger.info("service_not_withdrawn name=%r error=%r", variable.name, error)
