"""How listings show names with stray blanks, and the layout of long tables."""

import asyncio
import contextlib
import io
import json
import shlex
import sys
from pathlib import Path
from typing import Any

import pytest
from rich.table import Table

from raftcoord import aio
from raftcoord.cli.app import run
from raftcoord.cli.tables import make_table, print_long_table, table_console
from raftcoord.console.api import Api
from raftcoord.console.schedules import COLUMNS
from raftcoord.console.texts import name_text
from tests.support.blocked_clients import staged

SCOTLAND = "\U0001f3f4\U000e0067\U000e0062\U000e0073\U000e0063\U000e0074\U000e007f"


@pytest.mark.parametrize(
    ("name", "text"),
    [
        (" mail", '" mail"'),
        ("請求書 ", '"請求書 "'),
        (" ", '" "'),
        ("mail\u00a0", '"mail\\u00a0"'),
        ("\ufeffmail\u200b ", '"\\ufeffmail\\u200b "'),
        (("shop", "mail\u200b"), '["shop", "mail\\u200b"]'),
        (("shop", "10\u00a0km"), '["shop", "10\u00a0km"]'),
        *((name, name) for name in ("monthly report", "10\u00a0km", f"orders {SCOTLAND}", 'a "\u00a0b')),
    ],
)
def test_name_is_quoted_only_if_an_end_is_blank(name: Any, text: str) -> None:
    assert name_text(name) == text


async def test_people_see_a_stray_space_and_scripts_get_the_plain_name(
    tmp_path: Path, capsys: pytest.CaptureFixture[str], monkeypatch: pytest.MonkeyPatch
) -> None:
    async def output_of(*words: str) -> str:
        assert await asyncio.to_thread(run, ["--address", stage.server.config.listen, *words]) == 0
        return "".join(capsys.readouterr())

    async with staged(tmp_path) as stage:
        client = await stage.client("client")
        mail = aio.Queue(" mail", client=client, deliveries_max=1, dead_letter="dead")
        await mail.put_many(["a", "b"])
        await (await mail.claim()).nack()
        await aio.Schedule(" mail", " mail", every="1d", client=client).start()
        await aio.Variable(" shop/limit", client=client).set(1)
        top = await output_of("top")
        assert (top.count('" mail"'), top.count('" shop/"')) == (3, 1)
        rows = await Api(await stage.viewer()).read_handlers["queues"](" mail")
        assert [row["name"] for row in rows["rows"]] == ['" mail"']
        hint = (await output_of("queue", "items", "dead")).rpartition("requeue: ")[2]
        assert shlex.split(hint)[-1] == " mail"
        assert json.loads(await output_of("schedule", "ls", "--json"))["name"] == " mail"
        for is_terminal in (False, True):
            monkeypatch.setattr(sys.stdout, "isatty", lambda answer=is_terminal: answer)
            for text in (await output_of("ls"), await output_of("schedule", "ls")):
                assert (text.count(" mail"), text.count('" mail"')) == (2, 2 * is_terminal)


@pytest.mark.parametrize("is_terminal", [False, True])
async def test_only_a_terminal_gets_quotes_in_listings_and_results(
    is_terminal: bool, tmp_path: Path, capsys: pytest.CaptureFixture[str], monkeypatch: pytest.MonkeyPatch
) -> None:
    commands = {
        ("queue", "items", "jobs"): " order",
        ("queue", "status", "jobs"): " dead",
        ("schedule", "run", "daily"): " mail",
        ("quota", "set", " shop/", "1MB"): " shop/",
        ("quota", "list"): " shop/",
        ("end-session", "client", "--dry-run"): " report",
    }
    async with staged(tmp_path) as stage:
        client, address = await stage.client("client"), stage.server.config.listen
        await aio.Queue("jobs", client=client, deliveries_max=1, dead_letter=" dead").put(1, key=" order")
        await aio.Schedule("daily", " mail", every="1d", client=client).start()
        await aio.Lock(" report", client=client).acquire()
        monkeypatch.setattr(sys.stdout, "isatty", lambda: is_terminal)
        for words, name in commands.items():
            assert await asyncio.to_thread(run, ["--address", address, *words]) == 0
            text = capsys.readouterr().out
            assert (name in text, f'"{name}"' in text) == (True, is_terminal), text


class Writes(io.StringIO):
    count = 0

    def write(self, text: str) -> int:
        self.count += bool(text)
        return super().write(text)


def test_long_table_has_the_text_of_a_rich_table_and_takes_one_write() -> None:
    names = [
        "plain",
        "報告",
        "red\x1b[31m",
        "[bold]a:smile:",
        "two\nlines",
        "a\tb",
        " mail",
        "e\u0301",
        "x" * 500,
    ]
    rows = [
        (name, "every 1d", name, "2030-01-01", "", "", "not running" * (name == "plain")) for name in names
    ]
    for shown in (rows, rows[1:]):  # the last column can be empty
        with contextlib.redirect_stdout(io.StringIO()) as expected:
            table_console().print(make_table(COLUMNS, shown))
        with contextlib.redirect_stdout(Writes()) as printed:
            print_long_table(COLUMNS, shown)
        assert (printed.getvalue(), printed.count) == (expected.getvalue(), 1)


async def test_schedule_ls_needs_no_rich_table_and_streams_its_json(
    tmp_path: Path, capsys: pytest.CaptureFixture[str], monkeypatch: pytest.MonkeyPatch
) -> None:
    lines_before, status = [], aio.Schedule.status

    async def noting_output(schedule: aio.Schedule) -> Any:
        lines_before.append(capsys.readouterr().out.count("\n"))
        return await status(schedule)

    async with staged(tmp_path) as stage:
        client, command = (
            await stage.client("client"),
            ["--address", stage.server.config.listen, "schedule", "ls"],
        )
        await asyncio.gather(
            *(aio.Schedule(f"s{n}", "jobs", every="1d", client=client).start() for n in range(101))
        )
        monkeypatch.delattr(Table, "add_row")
        assert await asyncio.to_thread(run, command) == 0
        assert capsys.readouterr().out.count("\n") == 102
        monkeypatch.setattr(aio.Schedule, "status", noting_output)
        assert await asyncio.to_thread(run, [*command, "--json"]) == 0
        assert lines_before == [0] * 100 + [100]
