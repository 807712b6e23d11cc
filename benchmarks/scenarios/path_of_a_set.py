"""Traces the functions that one `Variable.set` runs through: `python -m benchmarks.scenarios.path_of_a_set`.

Three replicas and a client run on one event loop in this process, with real sockets and files. Several writes
are recorded, each until the cluster is quiescent again. The path consists of the functions that every
recording entered, which filters out incidental work such as heartbeats.

A *hop* is a call to a raftcoord function from another file, which a reader who follows the write has to look
up. Each function counts once across the client and the leader. Properties and operators read like built-ins,
and are counted separately. Followers do the same work in parallel, and are omitted.

Invariants:
  1. A call belongs to the role in whose context it runs: anything that a replica or the client schedules
     inherits its role.
"""

import argparse
import asyncio
import importlib
import inspect
import signal
import sys
import tempfile
from collections.abc import Coroutine, Iterable, Iterator
from contextlib import contextmanager
from contextvars import ContextVar
from dataclasses import dataclass
from pathlib import Path
from types import FrameType
from typing import Any, Final, TypeVar

import msgspec

import raftcoord
from raftcoord import aio
from raftcoord.local.ports import reserve
from raftcoord.runtime import Runtime
from raftcoord.server.config.settings import ServerConfig, validate_config
from raftcoord.server.replica import ReplicaServer

NAMES: Final = ("r1", "r2", "r3")
SETS: Final = 20
REST_S: Final = 0.03  # time after a response for the replicas to finish exchanging messages
HOME: Final = str(Path(raftcoord.__file__).parent) + "/"
CLIENT: Final = "client"
LEADER: Final = "leader"
_RESUMABLE: Final = inspect.CO_GENERATOR | inspect.CO_COROUTINE | inspect.CO_ASYNC_GENERATOR

_T = TypeVar("_T")
_role: ContextVar[str] = ContextVar("role", default="")


@dataclass(frozen=True, slots=True)
class Step:
    """One function call. `is_hop` is true if the caller is in another file."""

    role: str
    file: str
    function: str
    is_hop: bool


class Recorder:
    """Records calls to raftcoord functions, in order."""

    def __init__(self) -> None:
        self.steps: list[Step] = []
        self._resumable: set[FrameType] = set()

    def __repr__(self) -> str:
        return f"<Recorder steps={len(self.steps)}>"

    @contextmanager
    def recording(self) -> Iterator[None]:
        """Record while the block runs."""
        sys.setprofile(self._on_event)
        try:
            yield
        finally:
            sys.setprofile(None)

    def _on_event(self, frame: FrameType, event: str, _argument: Any) -> None:
        code, caller = frame.f_code, frame.f_back
        if event != "call" or not code.co_filename.startswith(HOME) or frame in self._resumable:
            return
        if code.co_flags & _RESUMABLE:  # a coroutine gets a "call" event on every resume
            self._resumable.add(frame)
        is_hop = caller is None or caller.f_code.co_filename != code.co_filename
        self.steps.append(Step(_role.get(), code.co_filename[len(HOME) :], code.co_qualname, is_hop))


def _make_servers(folder: Path, runtime: Runtime) -> list[ReplicaServer]:
    ports = reserve([0] * 2 * len(NAMES))
    addresses = [port.address for port in ports]
    for port in ports:
        port.close()
    peers = dict(zip(NAMES, addresses, strict=False))
    settings = {"peers": peers, "ops_listen": "", "heartbeat_ms": 1000, "election_timeout_ms": 4000}
    return [
        ReplicaServer(
            validate_config(
                msgspec.convert(
                    {
                        **settings,
                        "name": name,
                        "bootstrap": "auto",
                        "data_dir": str(folder / name),
                        "listen": addresses.pop(),
                    },
                    ServerConfig,
                )
            ),
            runtime,
        )
        for name in NAMES
    ]


async def _as(role: str, work: Coroutine[Any, Any, _T]) -> _T:
    """Run a coroutine, and every task that it starts, under `role`."""

    async def run() -> _T:
        _role.set(role)
        return await work

    return await asyncio.create_task(run())


async def record(folder: Path, sets: int = SETS, runtime: Runtime | None = None) -> list[Step]:
    """Run a cluster in `folder`, and return the client and leader calls common to `sets` writes."""
    runtime = runtime or Runtime()
    servers = _make_servers(folder, runtime)
    try:
        for server in servers:
            await _as(server.config.name, server.start())
        recorded = await _as(
            CLIENT, _record_sets([server.config.listen for server in servers], sets, runtime)
        )
        (leader,) = (server.config.name for server in servers if server.frontend.is_serving)
    finally:
        for server in servers:
            await server.stop(graceful=False)
    roles = {CLIENT: CLIENT, leader: LEADER}
    always = set.intersection(*(set(steps) for steps in recorded))
    return [
        Step(roles[step.role], step.file, step.function, step.is_hop)
        for step in min(recorded, key=len)
        if step in always and step.role in roles
    ]


async def _record_sets(addresses: Iterable[str], sets: int, runtime: Runtime) -> list[list[Step]]:
    recorded = []
    async with aio.Client(",".join(addresses), runtime=runtime) as client:
        variable = aio.Variable("a variable", client=client)
        for number in range(sets + 1):  # the first write includes one-time setup, and is discarded
            recorder = Recorder()
            with recorder.recording():
                await variable.set(number)
                await asyncio.sleep(REST_S)
            recorded.append(recorder.steps)
    return recorded[1:]


def hops(steps: Iterable[Step]) -> dict[tuple[str, str], bool]:
    """Map each distinct hop to whether it is called by name, rather than as a property or operator."""
    functions = {(step.file, step.function) for step in steps if step.is_hop}
    return {function: _is_called_by_name(*function) for function in functions}


def _is_called_by_name(file: str, function: str) -> bool:
    found: Any = importlib.import_module("raftcoord." + file.removesuffix(".py").replace("/", "."))
    *owners, name = function.split(".")
    if "<locals>" not in owners:
        for part in (*owners, name):
            found = inspect.getattr_static(found, part)
    return not isinstance(found, property) and not name.startswith("__")


def main() -> int:
    parser = argparse.ArgumentParser(
        prog="python -m benchmarks.scenarios.path_of_a_set",
        description="Trace one Variable.set, and count its cross-file calls (marked with >).",
    )
    parser.add_argument("--quiet", action="store_true", help="print only the counts")
    options = parser.parse_args()
    with tempfile.TemporaryDirectory(prefix="raftcoord-") as folder:
        steps = asyncio.run(record(Path(folder)))
    signal.signal(signal.SIGPIPE, signal.SIG_DFL)  # exit silently when piped into `head`
    for step in () if options.quiet else steps:
        print(f"{step.role} {'>' if step.is_hop else ' '} {step.file:36} {step.function}")
    for title, roles in ((CLIENT, {CLIENT}), (LEADER, {LEADER}), ("together", {CLIENT, LEADER})):
        own = [step for step in steps if step.role in roles]
        found = list(hops(own).values())
        print(
            f"{title}: {len(own)} calls in {len({step.file for step in own})} files; {sum(found)} "
            f"distinct cross-file functions, or {len(found)} with properties and operators"
        )
    return 0


if __name__ == "__main__":
    sys.exit(main())
