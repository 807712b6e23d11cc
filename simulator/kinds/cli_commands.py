"""Workload that runs `raftcoord` CLI commands, web UI queries and HTTP probes during faults.

Commands that read or write objects are recorded like API calls, and checked in the same history.

Checked invariants:
  1. A failing command explains the failure in one line, and uses a documented exit code.
  2. No command reports that replicas differ, or lists an object twice.
"""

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
from simulator.caller import Caller
from simulator.kind import Call
from simulator.os_patches import UNREACHABLE_ADDRESS, CommandResult, http_get, run_command
from simulator.programs import call_on_thread
from simulator.records import succeeded
from simulator.scenarios.scenario import OPS_PORT, Step

STATUS: Final = "status --json"
LIST: Final = "ls --json --kind variable"
# These scenarios never lose quorum for that long, and never pass that address to a command.
_FORBIDDEN_ERRORS: Final = ("no leader within", UNREACHABLE_ADDRESS)
WORDS_MIN: Final = 5  # the minimum length of a useful error message
_FAILURES: Final = (Exit.NO, Exit.UNREACHABLE)


class _Command(NamedTuple):
    """The CLI equivalent of an API call.

    Attributes:
        template: the command line, with placeholders for the step's fields.
        result: converts the output to the result of the API call.
        argument: returns the argument to record.
        false_message: the error text that corresponds to the API call returning False.
    """

    template: str
    result: Callable[[str], Any] = lambda output: None
    argument: Callable[[Step, str], Any] = lambda step, value: None
    false_message: str | None = None


def _versioned(output: str) -> tuple[Any, int]:
    change = json.loads(output)
    return change.get("value", aio.UNSET), change["revision"]


def _offsets(output: str) -> range:
    return range(int(output), int(output) + 1)


_COMMANDS: Final = {  # by record kind
    "set": _Command("variable set {name} {value}", argument=lambda step, value: value),
    "get": _Command("variable watch {name} --count 1 --timeout {wait}", _versioned),
    "add": _Command("variable add {name} {count}", json.loads, lambda step, value: step.count),
    "delete": _Command("variable delete {name}", lambda output: True, false_message="is not set"),
    "put": _Command("queue put {name} {value}", argument=lambda step, value: [value]),
    "take": _Command("queue get {name} --timeout {wait}", json.loads, lambda step, value: 1),
    "publish": _Command("topic publish {name} {value}", _offsets, lambda step, value: [value]),
}


async def _run(caller: Caller, command_line: str) -> CommandResult:
    """Run a command and return its result, checking invariant 1."""
    result = await call_on_thread(partial(run_command, *command_line.split()))
    if result.code == Exit.INTERRUPTED:
        raise asyncio.CancelledError
    explains_failure = result.errors.startswith("raftcoord: ") and result.errors.count("\n") == 1
    explains_failure = explains_failure and len(result.errors.split()) >= WORDS_MIN
    if any(text in result.errors for text in _FORBIDDEN_ERRORS):
        explains_failure = False
    if result.code != Exit.OK and not (result.code in _FAILURES and (explains_failure or result.output)):
        caller.fail("commands", f"{command_line!r} ended with {result}")
    return result


async def _call_via_cli(name: str, caller: Caller, step: Step, value: str) -> None:
    """Make the API call `name` through its CLI equivalent."""
    command = _COMMANDS[name]
    wait = f"{step.timeout_ms or 1000}ms"

    async def work() -> Any:
        command_line = command.template.format(name=step.name, value=value, count=step.count, wait=wait)
        result = await _run(caller, command_line)
        if result.code == Exit.OK:
            return command.result(result.output)
        if command.false_message is not None and command.false_message in result.errors:
            return False
        raise OutcomeUnknown(result.errors)

    await caller.call(step, name, command.argument(step, value), work())


async def _run_any_command(caller: Caller, step: Step, value: str) -> None:
    """Run the command line in `step.name`, checking invariant 2."""
    record = await caller.call(step, "command", None, _run(caller, step.name))
    if not succeeded(record):
        return
    output, errors = record.result.output, record.result.errors
    listed = [json.loads(each)["name"] for each in output.splitlines()] if step.name == LIST else []
    if "differ" in errors or listed != sorted(set(listed)) or not _names_newest_leader(step.name, output):
        caller.fail("commands", f"{step.name!r} printed: {output}{errors}")


def _names_newest_leader(command_line: str, output: str) -> bool:
    """Whether a status report names the ready leader with the highest term. True for other commands.

    Replicas respond at different times, so the report may know of a later term, and name no leader.
    """
    if command_line != STATUS:
        return True
    status = json.loads(output)
    leading = [row for row in status["replicas"] if row.get("role") == "leader" and row["ready"]]
    terms = {row["name"]: row["term"] for row in leading}
    return bool(terms.get(status["leader"], status["term"]) >= max(terms.values(), default=status["term"]))


async def _query_web_ui(caller: Caller, step: Step, value: str) -> None:
    """Make one of the API queries of `raftcoord ui`."""
    client = caller.objects.client
    page = Api(Viewer(client, Admin(client.address)))

    async def query() -> bytes:
        arguments = {"overview": (), "clients": (), "find": ("", ""), "access": ()}[step.name]
        return json_encode(await page.read_handlers[step.name](*arguments))

    await caller.call(step, "page", None, query())


async def _probe(caller: Caller, step: Step, value: str) -> None:
    """Probe a replica over HTTP, like Kubernetes or Prometheus. Only /readyz may return an error."""
    path, _, host = step.name.partition(" ")

    async def get_status() -> int:
        try:
            response = await call_on_thread(partial(http_get, (host, OPS_PORT), f"/{path}"))
        except OSError:
            raise NotConnected(host) from None
        status, _, rest = response.partition(b"\r\n")
        code = int(status.split()[1])
        if code != HTTPStatus.OK and path != "readyz":
            caller.fail("status is available", f"{host} responded with {response!r}")
        if path != "metrics":
            json.loads(rest.partition(b"\r\n\r\n")[2])
        return code

    await caller.call(step, "probe", None, get_status())


CALLS: Final = (
    *(Call(f"command_{name}", 1, partial(_call_via_cli, name)) for name in _COMMANDS),
    Call("command", 1, _run_any_command),
    Call("page", 1, _query_web_ui),
    Call("probe", 1, _probe),
)
