"""What people type: the commands of `raftcoord`, amid all faults.

Commands that change or read something are recorded as the calls of programs are, and judged with them.

Invariants of what is checked:
  1. A command that fails says why in one line, and its exit code is one of those of the manual.
  2. No command says that replicas differ, or lists an object twice.
"""

from __future__ import annotations

import asyncio
import json
from collections.abc import Callable
from functools import partial
from http import HTTPStatus
from typing import Any, Final, NamedTuple

from msgspec.json import encode as json_encode

from raftcoord import aio
from raftcoord.admin.admin import Admin
from raftcoord.cli.exits import Exit
from raftcoord.console.api import Api
from raftcoord.console.viewer import Viewer
from raftcoord.protocol.errors import NotConnected, OutcomeUnknown
from raftcoord.testing.simulation.caller import Caller
from raftcoord.testing.simulation.kind import Call
from raftcoord.testing.simulation.os_patches import NOWHERE, Ended, get_over_http, run_command
from raftcoord.testing.simulation.records import took
from raftcoord.testing.simulation.scenarios.scenario import OPS_PORT, Step
from raftcoord.testing.world.programs import call_on_thread

STATUS: Final = "status --json"
LIST: Final = "ls --json --kind variable"
# While there are commands, a majority is never away for so long; nor does anybody name that address.
_WRONG: Final = ("no leader within", NOWHERE)
WORDS_MIN: Final = 5  # in a text that says why
_FAILURES: Final = (Exit.NO, Exit.UNREACHABLE)


class _Command(NamedTuple):
    """A command that does what a call of a program does.

    Attributes:
        line: what is typed, with the fields of the step.
        result: what a program would have got, by the output; None for nothing.
        argument: that of the call.
        refused: what the command says if the call would have returned False.
    """

    line: str
    result: Callable[[str], Any] = lambda output: None
    argument: Callable[[Step, str], Any] = lambda step, value: None
    refused: str | None = None


def _versioned(output: str) -> tuple[Any, int]:
    change = json.loads(output)
    return change.get("value", aio.UNSET), change["revision"]


def _offsets(output: str) -> range:
    return range(int(output), int(output) + 1)


_COMMANDS: Final = {  # by the call
    "set": _Command("variable set {name} {value}", argument=lambda step, value: value),
    "get": _Command("variable watch {name} --count 1 --timeout {wait}", _versioned),
    "add": _Command("variable add {name} {count}", json.loads, lambda step, value: step.count),
    "delete": _Command("variable delete {name}", lambda output: True, refused="is not set"),
    "put": _Command("queue put {name} {value}", argument=lambda step, value: [value]),
    "take": _Command("queue get {name} --timeout {wait}", json.loads, lambda step, value: 1),
    "publish": _Command("topic publish {name} {value}", _offsets, lambda step, value: [value]),
}


async def _run(caller: Caller, line: str) -> Ended:
    """Run a command, and return what came of it."""
    ended = await call_on_thread(partial(run_command, *line.split()))
    if ended.code == Exit.INTERRUPTED:
        raise asyncio.CancelledError
    says_why = ended.errors.startswith("raftcoord: ") and ended.errors.count("\n") == 1
    says_why = says_why and len(ended.errors.split()) >= WORDS_MIN
    if any(text in ended.errors for text in _WRONG):
        says_why = False
    if ended.code != Exit.OK and not (ended.code in _FAILURES and (says_why or ended.output)):
        caller.fail("commands", f"{line!r} ended with {ended}")
    return ended


async def _do(name: str, caller: Caller, step: Step, value: str) -> None:
    """Make a call by its command."""
    command = _COMMANDS[name]
    wait = f"{step.timeout_ms or 1000}ms"

    async def work() -> Any:
        line = command.line.format(name=step.name, value=value, count=step.count, wait=wait)
        ended = await _run(caller, line)
        if ended.code == Exit.OK:
            return command.result(ended.output)
        if command.refused is not None and command.refused in ended.errors:
            return False
        raise OutcomeUnknown(ended.errors)

    await caller.call(step, name, command.argument(step, value), work())


async def _ask(caller: Caller, step: Step, value: str) -> None:
    """Run any command; the name of the step is what is typed."""
    record = await caller.call(step, "command", None, _run(caller, step.name))
    if not took(record):
        return
    output, errors = record.result.output, record.result.errors
    listed = [json.loads(each)["name"] for each in output.splitlines()] if step.name == LIST else []
    if "differ" in errors or listed != sorted(set(listed)) or not _leads(step.name, output):
        caller.fail("commands", f"{step.name!r} says: {output}{errors}")


def _leads(line: str, output: str) -> bool:
    """Whether the replica that a status names as the leader is the newest one that says so."""
    if line != STATUS:
        return True
    status = json.loads(output)
    leading = [row for row in status["replicas"] if row.get("role") == "leader" and row["ready"]]
    terms = {row["name"]: row["term"] for row in leading}
    return bool(terms.get(status["leader"], status["term"]) == max(terms.values(), default=status["term"]))


async def _look_at_page(caller: Caller, step: Step, value: str) -> None:
    """Ask what a part of the page of `raftcoord ui` asks."""
    client = caller.objects.client
    page = Api(Viewer(client, Admin(client.address)))

    async def look() -> bytes:
        arguments = {"overview": (), "clients": (), "find": ("", ""), "access": ()}[step.name]
        return json_encode(await page.questions[step.name](*arguments))

    await caller.call(step, "page", None, look())


async def _probe(caller: Caller, step: Step, value: str) -> None:
    """Ask a replica over HTTP, as Kubernetes and Prometheus do. Whoever answers is healthy."""
    path, _, host = step.name.partition(" ")

    async def ask() -> int:
        try:
            answer = await call_on_thread(partial(get_over_http, (host, OPS_PORT), f"/{path}"))
        except OSError:
            raise NotConnected(host) from None
        status, _, rest = answer.partition(b"\r\n")
        code = int(status.split()[1])
        if code != HTTPStatus.OK and path != "readyz":
            caller.fail("how a replica is", f"{host} answers {answer!r}")
        if path != "metrics":
            json.loads(rest.partition(b"\r\n\r\n")[2])
        return code

    await caller.call(step, "probe", None, ask())


CALLS: Final = (
    *(Call(f"command_{name}", 1, partial(_do, name)) for name in _COMMANDS),
    Call("command", 1, _ask),
    Call("page", 1, _look_at_page),
    Call("probe", 1, _probe),
)
