"""Runs the commands of the operations pages on simulated hosts; see `runbook.py`."""

import re
from collections.abc import Iterator, Mapping
from pathlib import Path

import click
import pytest

from raftcoord import Client, Queue, Variable
from raftcoord.cli.app import cli
from raftcoord.local.lifeline import Lifeline
from tests.manual.pages import blocks_of
from tests.manual.runbook import DATA, ROOT, Administrator, Machines

pytestmark = pytest.mark.slow


# Pages that leave the cluster in its initial state come first, so that the next page can reuse it.
ORDER = ("systemd", "monitoring", "quotas", "rolling-restart", "sizing", "membership", "upgrades")
RUN_BY_TEST_PAGES = ("authentication", "tls")
FILES = sorted(
    (file for file in (ROOT / "docs" / "operations").glob("*.md") if file.stem not in RUN_BY_TEST_PAGES),
    key=lambda file: (ORDER.index(file.stem) if file.stem in ORDER else len(ORDER), file.name),
)
PAGES = {str(file.relative_to(ROOT)): file.read_text("utf-8") for file in FILES}
RUN_TWICE = ("docs/operations/backup-and-restore.md", "docs/operations/disaster-recovery.md")
EXEMPT = {  # prefixes of commands that are not run here, with the reason
    **dict.fromkeys(("id raftcoord ", "runuser ", "test -s "), "`test_deployment.py` runs it"),
    **dict.fromkeys(("mkdir /media/", "cp -a ", "ln -sT "), "`test_deployment.py` runs it"),
    "python3 -m venv ": "the tests already have a virtual environment",
    "ln -sf ": "the tests already have a virtual environment",
    "install ": "`runbook.Host` sets up each host's directories, configuration and service",
    "systemctl enable ": "`runbook.Host` starts the service",
    "systemctl disable ": "simulated hosts never start the service automatically",
    "systemctl daemon-reload": "`test_systemd_service.py` runs it",
    "docker ": "`make test-containers` runs the Docker guide",
    "raftcoord worker": "`test_cli_worker.py` runs it",
    "kubectl ": "`test_pods.py` runs it, in `make package`",
    "until kubectl ": "`test_pods.py` runs it, in `make package`",
    "helm ": "`test_pods.py` runs it, in `make package`",
    "old=$(kubectl ": "`test_pods.py` runs it, in `make package`",
    **dict.fromkeys(("echo ", "grep -qs ", "new=", "old=$(sed "), "it is part of the Docker setup"),
    **dict.fromkeys(
        (
            "mv /var/lib/raftcoord/forked-",
            "raftcoord recover --data-dir OTHER_HISTORY ",
            "raftcoord serve --name r1 --data-dir salvage ",
            "raftcoord status --address 127.0.0.1:7500 ",
            "raftcoord backup --address 127.0.0.1:7500 ",
        ),
        "it needs a forked history; `test_rollback.py` covers it",
    ),
    "raftcoord end-session SESSION": "it needs a client that holds a lock; the CLI tests cover it",
    "raftcoord ls": "its output depends on the earlier pages; the CLI tests cover it",
    "raftcoord top": "it needs a terminal; the integration tests cover it",
    "raftcoord ui": "it opens a browser; the integration tests cover it",
    **dict.fromkeys(
        (
            f"raftcoord queue {command}"
            for command in ("status jobs", "items jobs", "take-back", "pause", "cancel", "resume")
        ),
        "it needs a hung worker; the CLI tests cover it",
    ),
    "raftcoord token ": "a token would turn on authentication for all later pages; the CLI tests cover it",
    "export RAFTCOORD_TOKEN": "a token would turn on authentication for all later pages",
    "journalctl ": "there is no service manager; `runbook.Host` logs to a file",
}
FENCE = re.compile(r"^ *```", re.MULTILINE)
DIRECTIVE = re.compile(r"^```\{.*?^```$", re.MULTILINE | re.DOTALL)  # for the site, not for readers
INLINE = re.compile(r"`((?:raftcoord|systemctl|journalctl|curl) [^`]+)`")


def has_something_to_run(page: str) -> bool:
    return any(block.kind == "console" for block in blocks_of(page))


@pytest.fixture(scope="module")
def machines(tmp_path_factory: pytest.TempPathFactory) -> Iterator[Machines]:
    lifeline = Lifeline(None)
    machines = Machines(tmp_path_factory.mktemp("machines"), lifeline)
    try:
        yield machines
    finally:
        machines.close()
        lifeline.close()


@pytest.mark.parametrize(
    "page", [name for name, text in PAGES.items() if has_something_to_run(text) and name not in RUN_TWICE]
)
def test_runbook_commands_print_documented_output(
    page: str, machines: Machines, environment: Mapping[str, str], tmp_path: Path
) -> None:
    machines.reset()
    Administrator(tmp_path, environment, machines).follow(PAGES[page])


@pytest.mark.parametrize("page", RUN_TWICE)
def test_repeated_runbook_brings_back_latest_data_and_keeps_old_directories(
    page: str, machines: Machines, environment: Mapping[str, str], tmp_path: Path
) -> None:
    machines.reset()
    for incident in ("january", "june"):
        machines.settle()
        with Client(machines.address, set_as_default=False) as client:
            Variable("incident", client=client).set(incident)
        Administrator(tmp_path, environment, machines).follow(PAGES[page])
        with Client(machines.address, set_as_default=False) as client:
            assert Variable("incident", client=client).get() == incident
            assert Queue("jobs", client=client).get(timeout=0) == "job"
    for suffix in ("old", "old.~1~"):
        assert (machines.hosts["host1"].path(f"{DATA}.{suffix}") / "identity").exists()


def test_restore_with_automatic_bootstrap_and_join(
    machines: Machines, environment: Mapping[str, str], tmp_path: Path
) -> None:
    machines.reset()
    page = Path(__file__).with_name("restore_with_join.md").read_text("utf-8")
    Administrator(tmp_path, environment, machines).follow(page)


def form_of(command: str) -> tuple[str, frozenset[str]]:
    """Return a command's executable, subcommands and options, without site-specific arguments."""
    words = command.split()
    if words[0] != "raftcoord":
        return " ".join(words[:2]), frozenset()
    group: click.Command = cli
    path = words[:1]
    for word in words[1:]:
        if not isinstance(group, click.Group) or word not in group.commands:
            break
        group = group.commands[word]
        path.append(word)
    return " ".join(path), frozenset(word for word in words if word.startswith("--"))


def commands_run(pages: Mapping[str, str]) -> Iterator[str]:
    """Return each command that the tests above run."""
    for text in pages.values():
        for block in blocks_of(text):
            if block.kind == "console":
                yield from re.findall(r"^\$ (.+)$", re.sub(r"\\\n\s*", "", block.text), re.MULTILINE)


def commands_mentioned(text: str) -> Iterator[str]:
    """Return each command of a page that the tests above do not run."""
    for block in blocks_of(text):
        if block.kind == "sh":
            yield from (line for line in block.text.splitlines() if line)
    yield from INLINE.findall(text)


def untested_commands(pages: Mapping[str, str]) -> Iterator[str]:
    """Yield the documented commands that are neither run nor exempt."""
    forms = [form_of(command) for command in commands_run(pages)]
    for name, text in pages.items():
        blocks = blocks_of(text)
        if len(FENCE.findall(DIRECTIVE.sub("", text))) != 2 * len(blocks):
            yield f"{name}: a block has no language, or is indented: it is never run"
        yield from (f"{name}: {block.text}" for block in blocks if not block.is_run)
        for command in commands_mentioned(text):
            path, options = form_of(command)
            is_run = any(path == other and options <= others for other, others in forms)
            if not is_run and not command.startswith(tuple(EXEMPT)):
                yield f"{name}: {command}"


@pytest.mark.text
def test_every_runbook_command_is_tested_or_exempt() -> None:
    assert list(untested_commands(PAGES)) == []


@pytest.mark.text
def test_runbook_command_exemptions_have_no_stale_entry() -> None:
    mentioned = [command for text in PAGES.values() for command in commands_mentioned(text)]
    assert [begin for begin in EXEMPT if not any(command.startswith(begin) for command in mentioned)] == []


@pytest.mark.parametrize(
    "text",
    [
        "```sh\nraftcoord member list\n```\n",
        "```\n$ raftcoord status\n```\n",
        "  ```console\n  $ raftcoord status\n  ```\n",
        "<!-- not run: it takes long -->\n```console\n$ raftcoord status\n```\n",
        "Use `raftcoord member list`.\n",
        "Use `raftcoord status --wait`.\n",
        "Use `systemctl kill raftcoord`.\n",
    ],
)
@pytest.mark.text
def test_runbook_check_detects_untested_command(text: str) -> None:
    run = "```console\n$ raftcoord status --json\n```\nUse `raftcoord status`.\n"
    assert not list(untested_commands({"page": run}))
    assert list(untested_commands({"page": run + text}))
