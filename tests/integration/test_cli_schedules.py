"""The `raftcoord schedule` commands, and schedules in `raftcoord top` and `rm`."""

import json
import threading

import pytest

from raftcoord import Client, Queue, Schedule
from tests.integration.processes import Run
from tests.support.waiting import eventually

pytestmark = pytest.mark.slow


def test_cli_schedule_commands_add_list_run_and_remove(cli: Run, client: Client) -> None:
    add = ("schedule", "add", "report", "--into", "jobs", "--cron", "0 6 * * mon-fri")
    made = cli(*add, "--tz", "Europe/Zurich", "--item", '{"do": "report"}')
    assert (made.code, made.out[:10]) == (0, "next run: ")
    listed = cli("schedule", "ls")
    head, line = listed.out.splitlines()
    assert head.split() == ["schedule", "due", "queue", "next", "run", "last", "run", "missed"]
    assert line.startswith("report    0 6 * * mon-fri Europe/Zurich  jobs   2")
    assert line in cli("top").out
    [seen] = map(json.loads, cli("schedule", "ls", "--json").out.splitlines())
    assert (seen["name"], seen["is_kept"], seen["last"], seen["missed"]) == ("report", True, None, 0)
    assert cli("schedule", "run", "report").out == "enqueued in jobs\n"
    assert Queue("jobs", client=client).get(timeout=0) == {"do": "report"}
    assert cli("schedule", "rm", "report").code == 0
    again = cli("schedule", "rm", "report")
    assert (again.code, "schedule 'report' does not exist" in again.err) == (1, True)
    assert cli("schedule", "ls").out == ""


@pytest.mark.parametrize(
    ("options", "text"),
    [
        ((), "exactly one of --cron and --every, as in --cron '0 6 * * *' or --every 5m"),
        (
            ("--cron", "@daily", "--every", "1d"),
            "exactly one of --cron and --every, as in --cron '0 6 * * *' or --every 5m",
        ),
        (("--every", "1d", "--tz", "Europe/Zurich"), "--tz requires --cron"),
        (("--every", "0.5"), "an interval below 1 s"),
        (("--cron", "0 25 * * *"), "25"),
    ],
)
def test_cli_schedule_add_reports_invalid_options_as_usage_error(
    cli: Run, options: tuple[str, ...], text: str
) -> None:
    refused = cli("schedule", "add", "report", "--into", "jobs", *options)
    assert (refused.code, refused.out) == (2, "")
    assert text in refused.err


def test_cli_schedule_errors_explain_full_queue_and_running_clients(cli: Run, client: Client) -> None:
    full = Queue("full", client=client, maxsize=1)
    full.put(1)
    ticks = Schedule("ticks", full, every="1d", client=client)
    threading.Thread(target=ticks.run, daemon=True).start()
    assert eventually(lambda: ticks.status() is not None)
    assert cli("schedule", "run", "ticks").err == "raftcoord: queue 'full' is full\n"
    refused = cli("schedule", "rm", "ticks")
    assert (refused.code, "clients are running it, and it ends when they stop" in refused.err) == (1, True)


def test_cli_rm_prefix_deletes_only_matching_schedules(cli: Run, client: Client) -> None:
    for name in ("old/report", "new/report"):
        Schedule(name, "jobs", every="1d", client=client).start()
    assert cli("rm", "--prefix", "old/", "--kind", "schedule", "--yes").out == "deleted 1 schedule\n"
    assert Schedule("old/report", client=client).status() is None
    assert Schedule("new/report", client=client).status()
