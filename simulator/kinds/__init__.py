"""The reference model, workload and history check of each kind of object, one module per kind.

Modules are found by name, in the order of the kinds in `raftcoord/objects/`: `queue.py` here covers
`objects/queue/`. A large kind keeps its model in a separate module. `event.py` is a short example.
`election.py`, `services.py`, `cli_commands.py` and `dask_objects.py` cover features that clients build from
several operations.

A module has three parts, combined in its `KIND` (see `kind.py`):
  1. The model: a subclass of `ObjectKind` (`model/store.py`) with a `do_…` or `read_…` method for each
     operation. It shares no code with the state in `objects/`.
  2. The workload: coroutines that call a handle and record the call. A `Theme` lists them.
  3. The history check: a function that checks the call records, or returns histories for the linearizability
     checker. If calls acquire something, `grants` defines which grants exclude each other.
"""

from importlib import import_module
from typing import Final

from raftcoord.objects.kinds import KINDS as STATES
from simulator.kind import Call, Kind, Theme
from simulator.kinds import (
    backup_files,
    cached_reads,
    cli_commands,
    dask_objects,
    election,
    multi_change,
    outages,
    pipelines,
    queue,
    read_only_clients,
    reserve,
    schedule,
    services,
    stale_reads,
    sync_blocks,
    unused_ttl,
)
from simulator.kinds.fencing import appends as fenced_appends
from simulator.kinds.fencing import rules as fencing_rules
from simulator.model.store import ObjectKind

KINDS: Final[tuple[Kind, ...]] = (
    *(import_module(f"{__name__}.{state.name}").KIND for state in STATES),
    services.KIND,
    pipelines.KIND,
    unused_ttl.KIND,
    fenced_appends.KIND,
    fencing_rules.KIND,
    cached_reads.KIND,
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
    fenced_appends,
    fencing_rules,
    schedule,
    services,
    multi_change,
    pipelines,
    queue,
    reserve,
    unused_ttl,
    cached_reads,
)
CALLS: Final[dict[str, Call]] = {
    call.name: call
    for calls in (*(theme.calls for theme in THEMES), *(kind.CALLS for kind in EXTRA_CALL_MODULES))
    for call in calls
}
