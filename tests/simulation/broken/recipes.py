"""Planted bugs in client recipes, which combine several operations."""

import asyncio
from collections.abc import Iterator
from typing import Any

from raftcoord import aio
from raftcoord.objects.lock import announcement
from raftcoord.objects.lock.election_handle import Election
from raftcoord.objects.store.operations import Commit
from raftcoord.objects.variable import service_handle
from tests.simulation.broken.registry import patched, variant


@variant
def election_overwrites_foreign_variable() -> Iterator[None]:
    """An election's leader overwrites the variable, even if it holds other data."""
    with patched(announcement, Commit=lambda conditions, changes: Commit(conditions[:1], changes)):
        yield


@variant
def election_trusts_variable_value() -> Iterator[None]:
    """Asking for the leader returns whatever the variable holds."""

    async def broken(election: Any, timeout: Any = None) -> Any:
        return await aio.Variable(election.name, election.client).get(timeout, default=None)

    with patched(Election, leader=broken):
        yield


@variant
def leader_announcement_not_retried() -> Iterator[None]:
    """A leader never announces itself if the store is full or another leader's name is still set."""

    async def broken(announcement: Any, refusals: Any) -> None:
        announcement._task.cancel()
        await asyncio.sleep(0)

    with patched(announcement.Announcement, _wait_until_free=broken):
        yield


@variant
def resigned_leader_stays_announced() -> Iterator[None]:
    """A process that resigns but keeps running is still named as the leader."""

    async def broken(announcement: Any) -> None:
        announcement._task.cancel()

    with patched(announcement.Announcement, retract=broken):
        yield


@variant
def services_outlive_crashed_process() -> Iterator[None]:
    """A service's address stays registered after its process has crashed."""

    class Lasting(service_handle.Variable[Any]):
        async def set(self, value: Any, timeout: Any = None, **options: Any) -> None:
            await super().set(value, timeout)

    with patched(service_handle, Variable=Lasting):
        yield


@variant
def services_looked_up_once() -> Iterator[None]:
    """A service handle never refreshes its cache."""
    newest = service_handle.Service._refresh

    async def broken(service: Any, deadline: Any) -> Any:
        return service._cache or await newest(service, deadline)

    with patched(service_handle.Service, _refresh=broken):
        yield


@variant
def service_lookup_misses_concurrent_change() -> Iterator[None]:
    """A change made while a service is being read is treated as already seen."""
    newest = service_handle.Service._refresh

    async def broken(service: Any, deadline: Any) -> Any:
        copy = await newest(service, deadline)
        service._cache = copy._replace(number=copy.number + 1)
        return copy

    with patched(service_handle.Service, _refresh=broken):
        yield


@variant
def services_not_renewed() -> Iterator[None]:
    """A process does not register its service again after losing its session."""
    with patched(service_handle.Service, _on_state=lambda service, state: None):
        yield
