"""What operators can ask of a replica: requests that take a while, and need no session.

A new one is a method with annotated parameters, and an entry in `requests`. The annotations are the check of
its arguments; a parameter of the type `Requester` gets the connection. It returns a plain value, or raises:
`NotLeaderError` sends the operator to the leader, `RequestImpossible` says why it cannot be done.

Invariants:
  1. Every request may be repeated while it is under way, or after it was carried out: the operator's
     connection may break at any moment.
"""

from __future__ import annotations

import functools
import inspect
from collections.abc import Callable, Coroutine, Mapping
from typing import Any, Final, TypeAlias, get_type_hints

import msgspec

from raftcoord.machine import Machine
from raftcoord.protocol.cluster import NoteBackup
from raftcoord.protocol.errors import RequestImpossible
from raftcoord.protocol.operation import Counter, Duration
from raftcoord.protocol.sessions import ExpireSessions
from raftcoord.raft.interface import Engine
from raftcoord.server.admin.backup import Backups, Requester
from raftcoord.server.admin.members import MemberName, MemberRequests
from raftcoord.server.admin.upgrade import Upgrades
from raftcoord.server.health.reports import Reports
from raftcoord.server.proposals.internal_proposer import InternalProposer

AdminHandler: TypeAlias = Callable[..., Coroutine[Any, Any, Any]]
READ_ONLY_REQUESTS: Final = frozenset(
    {"backup_read", "token_list", "access_notes", "refusals"}
)  # they change nothing


class AdminApi:
    """The requests of operators, by their names on the wire.

    Args:
        verify: runs a corruption check; see `CorruptionChecker.verify`.
        guarded: requests that need an authenticated administrator even if authentication is disabled.

    All requests are for administrators only.
    """

    def __init__(
        self,
        *,
        engine: Engine,
        machine: Machine,
        proposer: InternalProposer,
        reports: Reports,
        verify: AdminHandler,
        auth_required: Mapping[str, AdminHandler],
    ) -> None:
        self._engine, self._proposer = engine, proposer
        self._machine = machine
        self._backups = Backups(engine, proposer)
        upgrades = Upgrades(engine=engine, machine=machine, proposer=proposer, reports=reports)
        self.requests: Mapping[str, AdminHandler] = {
            "transfer": self._transfer,
            "snapshot": self._snapshot,
            "session_end": self._end_session,
            **MemberRequests(engine).requests,
            **self._backups.requests,
            "upgrade": upgrades.upgrade,
            "verify": verify,
            "backup_taken": self.record_backup,
            **auth_required,
        }
        self.auth_required = frozenset(auth_required)

    def __repr__(self) -> str:
        return f"<AdminApi {sorted(self.requests)}>"

    @property
    def is_at_rest(self) -> bool:
        """Whether nothing is kept for a later request."""
        return self._backups.is_at_rest

    async def stop(self) -> None:
        """Close everything that is open; no request is under way."""
        await self._backups.stop()

    async def record_backup(self, ago_ms: Duration) -> None:
        """Note that somebody has taken a backup, which is good."""
        if self._machine.version < NoteBackup.since:
            raise RequestImpossible("the cluster needs version 2: run `raftcoord upgrade`")
        await self._proposer.apply(NoteBackup(ago_ms))

    async def _transfer(self, target: MemberName | None) -> bool:
        """Transfer leadership to a member, or to the most up-to-date one."""
        return await self._engine.transfer_leadership(target)

    async def _end_session(self, session: Counter) -> None:
        """End the session of a client, and release all that it holds."""
        await self._proposer.apply(ExpireSessions([session]))

    async def _snapshot(self) -> int:
        """Write a snapshot of this replica; return its index."""
        return await self._engine.snapshot()


def validate_arguments(handler: AdminHandler, arguments: list[Any], requester: Requester) -> dict[str, Any]:
    """Return the arguments in the types of the parameters, by name.

    Raises:
        ValueError: they do not fit; the text says which and why.
    """
    parameters = _parameters_of(getattr(handler, "__func__", handler))
    validated: dict[str, Any] = {name: requester for name, kind in parameters if kind is Requester}
    wire_parameters = [(name, kind) for name, kind in parameters if kind is not Requester]
    if len(arguments) != len(wire_parameters):
        raise ValueError(f"takes {len(wire_parameters)} arguments, not {len(arguments)}")
    for (name, kind), argument in zip(wire_parameters, arguments, strict=True):
        try:
            validated[name] = msgspec.convert(argument, kind)
        except msgspec.ValidationError as error:
            raise ValueError(f"{name}: {error}") from None
    return validated


@functools.cache
def _parameters_of(function: Callable[..., Any]) -> list[tuple[str, Any]]:
    hints = get_type_hints(function, include_extras=True)
    return [(name, hints[name]) for name in inspect.signature(function).parameters if name != "self"]
