"""Clients that modules or tests have made, and several programs use: each process has a session of its own.

In production, each process imports the module, or is forked. Here all have the same `Client` objects.

Invariants:
  1. A process that has not used a client finds it as new, whatever other processes do with it.
"""

from __future__ import annotations

from collections.abc import Callable
from typing import Any, Final

from raftcoord import aio
from raftcoord.client.token_source import TokenSource
from raftcoord.testing.world.programs import current_program

# What a client knows of its process, with how that begins.
_PER_PROCESS_ATTRIBUTES: Final[dict[str, Callable[[Any], object]]] = {
    "_core": lambda program: None,
    "_closed": lambda program: False,
    "_runtime": lambda program: program.runtime,
}


def _per_process_property(name: str, initial: Callable[[Any], object]) -> property:
    def get(client: aio.Client) -> Any:
        program = current_program()
        if program is None:
            return vars(client)[name]
        state = program.local_state.setdefault(client, {})
        if name not in state:
            state[name] = initial(program)
        return state[name]

    def set_(client: aio.Client, value: object) -> None:
        program = current_program()
        (vars(client) if program is None else program.local_state.setdefault(client, {}))[name] = value

    return property(get, set_)


def share_clients() -> None:
    """Give each simulated process its own part of every client. This is never undone."""
    setattr(TokenSource, "find", lambda source: None)  # noqa: B010  # simulated replicas have no tokens
    for name, initial in _PER_PROCESS_ATTRIBUTES.items():
        setattr(aio.Client, name, _per_process_property(name, initial))


def open_clients(program: Any) -> list[aio.Client]:
    """Return the clients whose sessions a process ends when it exits: those of its synchronous objects."""
    return [
        client
        for client, state in program.local_state.items()
        if isinstance(client, aio.Client) and client._is_in_use and state["_core"].loop is program.loop
    ]
