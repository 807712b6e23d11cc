"""A printed name means the same object in a command and in Search, or is refused."""

import asyncio
import shlex
from collections.abc import Iterator
from pathlib import Path

import click
import pytest

from raftcoord import aio
from raftcoord.cli.app import cli, run
from raftcoord.cli.options import ObjectName
from raftcoord.console.api import Api
from raftcoord.console.commands import DEFAULT_FORMATTER, TAKE_NAMESPACE
from raftcoord.console.texts import name_text, parse_name, plain_name_text
from raftcoord.protocol.values import Name
from tests.support.blocked_clients import staged

ORDINARY = [
    "7",
    "[nightly] report",
    '"quoted"',
    "[]",
    "[1.5]",
    "[true]",
    "{}",
    '{"int": "7"}',
    '{"base64": "?"}',
]
OTHERS: list[Name] = [7, b"\xff", ("account", "anna"), ("shop", (1, b"a", "b ")), (7,), " mail", "two\nlines"]
LOOKALIKES = [name_text(name) for name in OTHERS]
NAMES = [*ORDINARY, *OTHERS, *LOOKALIKES, *map(name_text, LOOKALIKES)]


@pytest.mark.parametrize("name", NAMES, ids=ascii)
def test_printed_name_is_parsed_as_the_same_name(name: Name) -> None:
    assert parse_name(name_text(name)) == parse_name(plain_name_text(name)) == name
    if command := DEFAULT_FORMATTER.for_object("shop", ("queue", "status"), name):
        assert parse_name(shlex.split(command)[-1]) == name


def test_ordinary_names_are_printed_verbatim() -> None:
    assert list(map(name_text, ORDINARY)) == ORDINARY


def parameters(command: click.Command) -> Iterator[click.Parameter]:
    yield from command.params
    for subcommand in getattr(command, "commands", {}).values():
        yield from parameters(subcommand)


def test_every_object_name_parameter_parses_printed_names() -> None:
    found = [
        parameter
        for command in (*TAKE_NAMESPACE, "copy-from")
        for parameter in parameters(cli.commands[command])
        if parameter.name in ("name", "names") or parameter.metavar == "QUEUE"
    ]
    assert len(found) > 40
    assert [parameter for parameter in found if not isinstance(parameter.type, ObjectName)] == []


async def test_listed_lock_is_found_or_refused(tmp_path: Path, capsys: pytest.CaptureFixture[str]) -> None:
    async with staged(tmp_path) as stage:
        client, address = await stage.client("client"), stage.server.config.listen
        search = Api(await stage.viewer()).read_handlers["find"]
        for name in (7, ("account", "anna"), '["account", "anna"]', "two\nlines"):
            async with aio.Lock(name, client=client):
                text = name_text(name)
                assert [row["name"] for row in (await search(text, ""))["rows"]] == [text]
                code = await asyncio.to_thread(run, ["--address", address, "lock", "--status", text])
                out, err = capsys.readouterr()
                if isinstance(name, str):
                    assert (code, '"client": "client"' in out) == (0, True)
                else:
                    assert (code, out, "not a string" in err) == (2, "", True)
                    assert ("--namespace account COMMAND anna" in err) == (name != 7)


@pytest.mark.parametrize("name", ["-mail", '["account", "anna"]', '"[7]"', ("shop", "mail")], ids=ascii)
async def test_suggested_commands_act_on_the_queue_that_they_describe(
    tmp_path: Path, capsys: pytest.CaptureFixture[str], name: Name
) -> None:
    async def follow(line: str) -> str:
        words = shlex.split(line[line.index("raftcoord --address") :])[1:]
        assert await asyncio.to_thread(run, words) == 0
        return capsys.readouterr().out

    def line_with(text: str, output: str) -> str:
        return next(line for line in output.splitlines() if text in line)

    async with staged(tmp_path) as stage:
        jobs = aio.Queue[int](name, client=await stage.client("worker"))
        await jobs.put(1)
        claim = await jobs.claim()
        await jobs.pause()
        top = await follow(f"raftcoord --address {stage.server.config.listen} top")
        details = line_with("queue status", top)
        await follow(line_with("queue resume", await follow(details)))
        await follow(line_with("--delay 1h", await follow(details)))
        status = await jobs.status()
        assert (status.is_paused, status.claimed, status.delayed, claim.value) == (False, 0, 1, 1)
