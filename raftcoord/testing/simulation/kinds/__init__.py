"""What the simulation knows of each kind of object, in one file for each.

The files are found by the folders of `raftcoord/objects/`, in the order of its list of kinds: `queue.py` here
is for `objects/queue/`. A large kind has its model in a file of its own. `event.py` is a short example, and
`recipes.py`, `services.py`, `commands.py` and `dask_objects.py` have what clients make of several operations.

Each file has three parts, and a `KIND` (see `kind.py`) that combines them:
  1. The model: a subclass of `ObjectKind` in `testing/simulation/model/store.py`. Its methods `do_…` and `read_…` are named after the
     operations. They take an operation and return its answer, or None if the call has to wait. `state` is
     what reads may see. The model shares no code with the state in `objects/`.
  2. The calls: coroutines that make and record a call of a handle. A `Theme` lists them.
  3. What callers saw: a function that checks the records of a run, or returns histories for the search for an
     order. If calls hold something, `grants` says which grants exclude each other.
"""

from __future__ import annotations

from importlib import import_module
from typing import Final

from raftcoord.objects.kinds import KINDS as STATES
from raftcoord.testing.simulation.kind import Call, Kind, Theme
from raftcoord.testing.simulation.kinds import (
    backup_files,
    cli_commands,
    dask_objects,
    election,
    multi_change,
    outages,
    read_only_clients,
    schedule,
    services,
    stale_reads,
    sync_blocks,
)
from raftcoord.testing.simulation.model.store import ObjectKind

_PACKAGES: Final = tuple(dict.fromkeys(state.__module__.split(".")[2] for state in STATES))

KINDS: Final[tuple[Kind, ...]] = (
    *(import_module(f"{__name__}.{folder}").KIND for folder in _PACKAGES),
    services.KIND,
)
MODELS: Final[tuple[type[ObjectKind], ...]] = tuple(model for kind in KINDS for model in kind.models)
THEMES: Final[tuple[Theme, ...]] = tuple(theme for kind in KINDS for theme in kind.themes)
EXTRA_CALL_MODULES: Final = (
    backup_files,
    sync_blocks,
    cli_commands,
    dask_objects,
    read_only_clients,
    stale_reads,
    outages,
    election,
    schedule,
    services,
    multi_change,
)
CALLS: Final[dict[str, Call]] = {
    call.name: call
    for calls in (*(theme.calls for theme in THEMES), *(kind.CALLS for kind in EXTRA_CALL_MODULES))
    for call in calls
}
