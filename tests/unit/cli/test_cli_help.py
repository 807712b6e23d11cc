"""The layout of `raftcoord --help`."""

import re

import click
import pytest

from raftcoord.cli.app import cli, run

SECTIONS = {
    "Data": "variable queue topic event lock multilock rwlock semaphore schedule worker ls rm",
    "Cluster": "serve init http status top ui member quota end-session upgrade verify bench backup restore"
    " recover copy-from",
    "Security": "auth token",
    "Development": "up demo completion",
}
# The help of `backup` is the help of its default subcommand, so it has no command list.
GROUPS = [
    name for name, command in cli.commands.items() if isinstance(command, click.Group) and name != "backup"
]


@pytest.fixture(autouse=True)
def standard_terminal(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setenv("COLUMNS", "80")


def command_lists(capsys: pytest.CaptureFixture[str], *path: str) -> dict[str, list[str]]:
    """Return the lines under each heading of the help that lists commands."""
    assert run([*path, "--help"]) == 0
    sections = re.findall(r"^([\w ]*[Cc]ommands):\n((?:  .*\n)+)", capsys.readouterr().out, re.MULTILINE)
    return {heading: body.splitlines() for heading, body in sections}


def test_cli_help_lists_every_command_once_under_its_heading(capsys: pytest.CaptureFixture[str]) -> None:
    listed = [
        (heading, [line.split()[0] for line in lines]) for heading, lines in command_lists(capsys).items()
    ]
    assert listed == [(f"{section} commands", names.split()) for section, names in SECTIONS.items()]
    assert sorted(name for _, names in listed for name in names) == sorted(cli.commands)


@pytest.mark.parametrize("group", ["", *GROUPS])
def test_cli_help_summaries_are_full_sentences_within_80_columns(
    group: str, capsys: pytest.CaptureFixture[str]
) -> None:
    lines = [line for lines in command_lists(capsys, *group.split()).values() for line in lines]
    assert lines
    for line in lines:
        assert re.fullmatch(r"  [\w-]+ {2,}[A-Z].*[^.]\.", line), line
        assert len(line) <= 80, line


def test_cli_help_wraps_summaries_in_narrow_terminal(
    capsys: pytest.CaptureFixture[str], monkeypatch: pytest.MonkeyPatch
) -> None:
    wide = command_lists(capsys)["Cluster commands"]
    monkeypatch.setenv("COLUMNS", "52")
    narrow = command_lists(capsys)["Cluster commands"]
    assert len(narrow) > len(wide)
    assert " ".join(narrow).split() == " ".join(wide).split()


@pytest.mark.parametrize("synonyms", [("ls", "list"), ("rm", "remove", "delete")])
@pytest.mark.parametrize("name", ["", *GROUPS])
def test_cli_command_aliases_resolve_to_documented_command(name: str, synonyms: tuple[str, ...]) -> None:
    group = cli.commands[name] if name else cli
    assert isinstance(group, click.Group)
    documented = [group.commands[each] for each in synonyms if each in group.commands] or [None]
    assert {group.get_command(click.Context(group), each) for each in synonyms} == set(documented)
    assert len(documented) == 1


@pytest.mark.parametrize(
    ("command", "spellings"),
    [
        ("queue configure q", "max-deliveries deliveries-max deliveries_max"),
        ("queue configure q", "dead-letters dead-letter dead_letter"),
        ("queue configure q", "unused-ttl unused_ttl"),
        ("queue put q v", "header headers"),
        ("queue get q", "count batch"),
        ("topic publish t m", "retain-count retention-count retention_count"),
        ("topic publish t m", "retain-bytes retention-bytes"),
        ("topic publish t m", "retain-for retention-age"),
        ("topic subscribe", "from-followers read-from-followers read_from_followers"),
    ],
)
def test_cli_options_accept_python_parameter_spelling(
    command: str, spellings: str, monkeypatch: pytest.MonkeyPatch
) -> None:
    group, name, *arguments = command.split()
    calls: list[dict[str, object]] = []
    subcommand = cli.commands[group].commands[name]  # type: ignore[attr-defined]
    monkeypatch.setattr(subcommand, "callback", lambda **parameters: calls.append(parameters))
    for spelling in spellings.split():
        assert run([group, name, *arguments, f"--{spelling}", "3"]) == 0
    assert calls == [calls[0]] * len(spellings.split())
