"""Clients with tokens, and administrators who take these away during faults, and give them back.

Clients without a token are let in as well: the cluster is observed.

Invariants:
  1. When all faults are over, each client that has a token is known by it again.
"""

from __future__ import annotations

import hashlib
import random
from typing import TYPE_CHECKING, Any, Final

import msgspec

from raftcoord.protocol.authorization import (
    Access,
    AddToken,
    GrantRights,
    ObserveAccess,
    RemoveToken,
    RevokeRights,
    RotateToken,
    SetAccess,
)
from raftcoord.protocol.operation import LeaderOperation
from raftcoord.protocol.permissions import Rights
from raftcoord.protocol.tokens import Sealer, Token
from raftcoord.server.admin.tokens import OBSERVED_MS
from raftcoord.testing.simulation.checked_host import SECRET
from raftcoord.testing.simulation.scenarios.scenario import Fault, Scenario, in_order
from raftcoord.testing.world.scheduler import stream

if TYPE_CHECKING:
    from raftcoord.testing.simulation.checked_world import JudgedWorld
    from raftcoord.testing.simulation.faults.nemesis import Nemesis

SHARE: Final = 0.1  # of all seeds
_ELSEWHERE: Final = frozenset({"install", "begin_again", "twin", "older_folder"})  # tokens may be unknown
_AGAIN_S: Final = 0.05
_EVERYTHING: Final = Rights(writes=("*",))
_ONLY_TO_READ: Final = Rights(reads=("*",))
_ACTIONS: Final = ("remove", "remove", "revoke", "rotate")


def token_of(client: str) -> Token:
    """Return the token of a client's host."""
    return Token(client, hashlib.sha256(client.encode()).digest())


def with_tokens(plain: Scenario, *, always: bool = False) -> Scenario:
    """Return a scenario in which clients have tokens, if the seed is one of those."""
    rng = stream(plain.seed, "tokens")
    if (rng.random() >= SHARE and not always) or any(fault.kind in _ELSEWHERE for fault in plain.faults):
        return plain
    clients = tuple(
        msgspec.structs.replace(client, has_token=not number or rng.random() < 0.7)
        for number, client in enumerate(plain.clients)
    )
    bearers = [f"c{number}" for number, client in enumerate(clients, start=1) if client.has_token]
    faults = [_fault(rng, bearers, plain.heal_ms) for _ in range(rng.choice((1, 3, 6)))]
    begin = Fault(at_ms=1, kind="token", options={"action": "begin"})
    return msgspec.structs.replace(
        plain,
        clients=clients,
        faults=in_order((begin, *plain.faults, *faults)),
    )


def _fault(rng: random.Random, bearers: list[str], heal_ms: int) -> Fault:
    return Fault(
        at_ms=rng.randrange(300, heal_ms),
        kind="token",
        target=rng.choice(bearers),
        last_ms=rng.choice((10, 100, 500)),
        options={"action": rng.choice(_ACTIONS)},
    )


def change_tokens(nemesis: Nemesis, fault: Fault) -> None:
    """An administrator takes away the token of a client, its rights or its secret, and then gives it back."""
    world, action = nemesis.world, fault.options["action"]
    if action == "begin":
        _keep_giving(world)
        return
    operations: dict[str, LeaderOperation[Any]] = {
        "remove": RemoveToken(fault.target),
        "revoke": RevokeRights(fault.target, _EVERYTHING),
        "rotate": RotateToken(fault.target, _seals("another", fault.target), fault.last_ms),
    }
    _ask(world, operations[action])


def _keep_giving(world: JudgedWorld) -> None:
    """Give each client what it lacks, again and again."""
    tokens = world.oracle.tokens
    if tokens.access is not Access.OBSERVED:
        has_end = world.oracle.cluster.version >= ObserveAccess.since
        _ask(world, ObserveAccess(OBSERVED_MS) if has_end else SetAccess(Access.OBSERVED))
    for name, client in world.clients.items():
        if not client.plan.has_token or tokens.access is not Access.OBSERVED:
            continue
        seals, rights = _seals(name, name), _ONLY_TO_READ if client.plan.is_guest else _EVERYTHING
        if name not in tokens.grants:
            _ask(world, AddToken(name, rights, seals))
        elif tokens.seals[name] != seals:
            _ask(world, RotateToken(name, seals, 0))
        elif not tokens.grants[name]:
            _ask(world, GrantRights(name, rights))
    world.scheduler.after(_AGAIN_S, _keep_giving, world)


def _seals(client: str, name: str) -> list[bytes]:
    return Sealer([SECRET.encode()]).seal(name, token_of(client).secret)


def _ask(world: JudgedWorld, operation: LeaderOperation[Any]) -> None:
    for host in world.replicas.values():
        if host.server is not None and host.server.gateway.is_serving:
            host.request(lambda server: server.gateway.leader_log.apply(operation))
