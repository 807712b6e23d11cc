"""Where `restore` and `recover` get the new replica's name, data directory and peers."""

import shlex
from pathlib import Path

import pytest
from click.testing import CliRunner

from raftcoord.cli.commands import backup
from raftcoord.cli.exits import CommandError
from raftcoord.members.membership_log import salvage_membership
from raftcoord.runtime import Runtime
from tests.support.backup_helpers import EMPTY, write_backup

SETTINGS = {"name": "r2", "data_dir": "data", "peers": "r1=127.0.0.1:1,r2=127.0.0.1:2,r3=127.0.0.1:3"}
CONTAINER = {f"RAFTCOORD_{key.upper()}": value for key, value in SETTINGS.items()}


def run(line: str, environment: dict[str, str] | None = None, code: int = 0) -> str:
    command, *arguments = shlex.split(line)
    result = CliRunner().invoke(getattr(backup, command), arguments, env=environment, catch_exceptions=False)
    assert result.exit_code == code, result.output
    return result.output


def planned(directory: str) -> list[str]:
    return [each.name for each in salvage_membership(Runtime().disk, directory).expected]


@pytest.fixture(autouse=True)
def files(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.chdir(tmp_path)
    Path("config").write_text("".join(f'{key} = "{value}"\n' for key, value in SETTINGS.items()), "utf-8")
    write_backup(Path("file"), EMPTY, taken_at_ms=1)
    backup.restore_to("file", "old", "r1", now_ms=1000)


@pytest.mark.parametrize(
    ("line", "environment", "directory", "peers"),
    [
        ("restore file --config config", None, "data", ["r1", "r3"]),
        ("restore file --config config --name r1 --data-dir new", None, "new", ["r2", "r3"]),
        ("restore file", CONTAINER, "data", ["r1", "r3"]),
        ("restore file --name r1 --data-dir new", CONTAINER, "new", []),
        ("recover --data-dir old --yes --config config --to new", None, "new", ["r1", "r3"]),
        ("recover --data-dir old --yes", CONTAINER, "data", ["r1", "r3"]),
        ("recover --data-dir old --yes --to new", CONTAINER, "new", []),
    ],
)
def test_peers_come_only_from_requested_settings(
    line: str, environment: dict[str, str] | None, directory: str, peers: list[str]
) -> None:
    assert ("raftcoord serve --name" in run(line, environment)) == (not peers)
    assert planned(directory) == peers


@pytest.mark.parametrize(("option", "environment"), [("--config config", None), ("", CONTAINER)])
def test_recover_prints_a_command_that_keeps_the_peers(
    option: str, environment: dict[str, str] | None
) -> None:
    command = run(f"recover --data-dir old {option}", environment).rpartition(": raftcoord ")[2]
    assert not Path("data").exists()
    run(command, environment)
    assert planned("data") == ["r1", "r3"]
    assert "never modified" in run(f"recover --data-dir data --yes {option}", environment, code=2)


def test_comparison_needs_no_complete_settings() -> None:
    assert "--to NEW_DIR" in run("recover --data-dir old", {"RAFTCOORD_DATA_DIR": "data"})


def test_comparison_reports_an_unusable_configuration_file() -> None:
    with pytest.raises(CommandError, match=r"missing\.toml"):
        run("recover --data-dir old --config missing.toml")
