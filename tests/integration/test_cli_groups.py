"""`--group` and `--group-limit` in the queue commands."""

import json
import re
import shlex
import subprocess
from pathlib import Path

import pytest

from raftcoord import Client, LocalCluster, Queue
from tests.integration.processes import CLI, Run

PRINT_JOB = "sh", "-c", 'echo "$RAFTCOORD_QUEUE_ITEM ${RAFTCOORD_QUEUE_GROUP-none}"'


def listed(cli: Run, name: str) -> list[tuple[object, ...]]:
    rows = map(json.loads, cli("queue", "items", name, "--json").out.splitlines())
    return [(row["value"], row.get("group"), row.get("is_parked")) for row in rows]


def test_every_form_of_put_takes_a_group(cli: Run, cluster: LocalCluster) -> None:
    assert cli("queue", "put", "forms", 1, 2, "--group", "é").code == 0
    assert cli("queue", "put", "forms", 3, "--group", "é", "--key", "three").code == 0
    command = [*CLI, "--address", cluster.address, "queue", "put", "forms", "--stdin", "--group", "7"]
    subprocess.run(command, input=b"4\n5\n", check=True, timeout=60)
    assert cli("queue", "put", "forms", 6).code == 0
    ready = [(1, "é", False), (4, "7", False), (6, None, None)]
    assert listed(cli, "forms") == [*ready, (2, "é", True), (3, "é", True), (5, "7", True)]
    assert cli("queue", "items", "forms").out.splitlines()[2:4] == ["6", '2  parked in group "é"']


def test_claim_passes_the_group_to_its_command(
    cli: Run, client: Client, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setenv("RAFTCOORD_QUEUE_GROUP", "of an enclosing claim")
    jobs = Queue("claims", client=client)
    for value, group in enumerate(["order 7", "order 7", None, "a\0b"]):
        jobs.put(value, group=group)
    printed = [cli("queue", "claim", "claims", "--timeout", 0, "--", *PRINT_JOB).out for _ in range(4)]
    assert printed == ["0 order 7\n", "2 none\n", "3 none\n", "1 order 7\n"]


def test_group_limit_is_declared_by_put_or_claim_and_changed_by_configure(cli: Run, client: Client) -> None:
    jobs = Queue("limits", client=client)
    assert cli("queue", "put", "limits", *range(6), "--group", "a", "--group-limit", 2).code == 0
    assert jobs.status().parked == 4
    result = cli("queue", "claim", "limits", "--group-limit", 3, "--", "true")
    assert (result.code, "group_limit" in result.err) == (124, True)
    for limit, parked in ((3, 3), ("unlimited", 0)):
        assert cli("queue", "configure", "limits", "--group-limit", limit).code == 0
        assert jobs.status().parked == parked
    assert cli("queue", "get", "limits", "--all").out.split() == list("012345")


def test_claim_with_a_group_limit_warns_about_an_item_without_a_group(cli: Run) -> None:
    cli("queue", "put", "forgotten", "job")
    result = cli("queue", "claim", "forgotten", "--group-limit", 1, "--", "true")
    assert (result.code, "queue 'forgotten' has an item without a group" in result.err) == (0, True)


@pytest.mark.parametrize(
    ("options", "message"),
    [
        (["--group", ""], "--group must not be empty"),
        (["--group", "x" * 256], "1 to 255 characters"),
        (["--group-limit", "1"], "--group-limit requires --group"),
    ],
)
def test_put_refuses_a_missing_or_invalid_group(cli: Run, options: list[str], message: str) -> None:
    result = cli("queue", "put", "invalid", "job", *options)
    assert (result.code, message in result.err, listed(cli, "invalid")) == (2, True, [])


def test_put_says_that_the_header_makes_no_group(cli: Run) -> None:
    result = cli("queue", "put", "header", "job", "--header", "raftcoord-group=7")
    assert (result.code, "pass --group" in result.err) == (0, True)
    assert listed(cli, "header") == [("job", None, None)]


@pytest.mark.parametrize("options", [[], ["--all"], ["--count", "2"], ["--wait"]])
def test_get_is_refused_and_suggests_a_claim_that_works(cli: Run, options: list[str]) -> None:
    name = f"refused {options}"
    cli("queue", "put", name, 1, 2, "--group", "a")
    result = cli("queue", "get", name, *options)
    assert (result.code, result.out, len(listed(cli, name))) == (2, "", 2)
    [command] = re.findall(r"`raftcoord ([^`]*queue claim [^`]*) COMMAND`", result.err)
    assert cli(*shlex.split(command), *PRINT_JOB).out == "1 a\n"


def test_export_names_the_group_of_every_grouped_item(cli: Run, client: Client, tmp_path: Path) -> None:
    jobs = Queue("export/jobs", client=client, deliveries_max=1, dead_letter="export/dead")
    jobs.put_many(["dead", "ready", "parked"], group="a")
    jobs.claim().nack()
    jobs.put("delayed", group="b", delay="1h")
    jobs.put("plain")
    assert cli("backup", tmp_path / "backup").code == 0
    records = map(json.loads, cli("copy-from", tmp_path / "backup", "--jsonl").out.splitlines())
    items = [each for each in records if each["kind"] == "item" and each["name"].startswith("export/")]
    assert not any("headers_msgpack" in each for each in items)
    assert [each["value"] for each in items if "due_at_ms" in each] == ["delayed"]
    groups = {each["value"]: each.get("group") for each in items}
    assert groups == {"dead": "a", "ready": "a", "parked": "a", "delayed": "b", "plain": None}
