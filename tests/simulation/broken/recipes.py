"""Broken variants: what clients make of several operations."""

from __future__ import annotations

import asyncio
from collections.abc import Iterator
from typing import Any

from broken.registry import patched, variant
from raftcoord import aio
from raftcoord.objects.lock import announcement_handle
from raftcoord.objects.lock.election_handle import Election
from raftcoord.objects.store.operations import Commit
from raftcoord.objects.variable import service_handle
from raftcoord.objects.variable.state import Variables


@variant
def leader_replaces_the_variable() -> Iterator[None]:
    """Whoever leads sets the variable, whatever others keep there."""
    with patched(announcement_handle, Commit=lambda conditions, changes: Commit(conditions[:1], changes)):
        yield


@variant
def leader_is_whoever_is_in_the_variable() -> Iterator[None]:
    """Whoever asks for the leader gets what the variable has."""

    async def broken(election: Any, timeout: Any = None) -> Any:
        return await aio.Variable(election.name, election.client).get(timeout, default=None)

    with patched(Election, leader=broken):
        yield


@variant
def leader_that_was_refused_stays_unknown() -> Iterator[None]:
    """If the store is full, or somebody else's name is still there, the leader never says that it leads."""

    async def broken(announcement: Any, refusals: Any) -> None:
        announcement._task.cancel()
        await asyncio.sleep(0)

    with patched(announcement_handle.Announcement, _wait_until_free=broken):
        yield


@variant
def leader_that_resigns_stays_in_the_variable() -> Iterator[None]:
    """A program that leads no more, and lives on, is still named as the leader."""

    async def broken(announcement: Any) -> None:
        announcement._task.cancel()

    with patched(announcement_handle.Announcement, retract=broken):
        yield


@variant
def times_of_schedules_end_with_an_election() -> Iterator[None]:
    """When a leader resigns that has taken over the variable of a schedule, released programs begin anew."""
    serve = Variables.serve

    def broken(variables: Any, name: bytes) -> None:
        with patched(Variables, set_schedule_marker=lambda *_, **__: None):
            serve(variables, name)

    with patched(Variables, serve=broken):
        yield


@variant
def services_outlive_their_programs() -> Iterator[None]:
    """The address of a service stays when its program has crashed."""

    class Lasting(service_handle.Variable[Any]):
        async def set(self, value: Any, timeout: Any = None, **options: Any) -> None:
            await super().set(value, timeout)

    with patched(service_handle, Variable=Lasting):
        yield


@variant
def services_looked_up_once() -> Iterator[None]:
    """Who keeps the object of a service never hears of a change."""
    newest = service_handle.Service._refresh

    async def broken(service: Any, deadline: Any) -> Any:
        return service._cache or await newest(service, deadline)

    with patched(service_handle.Service, _refresh=broken):
        yield


@variant
def first_change_of_a_service_hides_the_next() -> Iterator[None]:
    """What changed while a service was read is taken for known."""
    newest = service_handle.Service._refresh

    async def broken(service: Any, deadline: Any) -> Any:
        copy = await newest(service, deadline)
        service._cache = copy._replace(number=copy.number + 1)
        return copy

    with patched(service_handle.Service, _refresh=broken):
        yield


@variant
def services_not_renewed() -> Iterator[None]:
    """A program that has lost its session is never found again."""
    with patched(service_handle.Service, _on_state=lambda service, state: None):
        yield
