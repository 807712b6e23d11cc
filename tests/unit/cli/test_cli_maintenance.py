"""How `raftcoord verify` and `raftcoord status` report versions and replica states."""

from pathlib import Path
from typing import Any

import pytest

from raftcoord.admin.admin import Comparison
from raftcoord.admin.observer import ObserveError, RequestRefused
from raftcoord.admin.summary import summarize, upgrade_hint
from raftcoord.cli.commands.maintenance import format_verdict
from raftcoord.cli.commands.status import _print_summary
from raftcoord.cli.exits import CommandError
from raftcoord.protocol.errors import Code
from tests.support.autojump_loop import until
from tests.support.server_harness import serving_three


def test_cli_verify_names_matching_and_uncompared_replicas() -> None:
    assert format_verdict(Comparison(True, ("r1",), (), ())) == "r1 has the same state."
    assert (
        format_verdict(Comparison(True, ("r1", "r2"), (), ("r3",)))
        == "r1 and r2 have the same state. Not compared: r3; try again later."
    )


@pytest.mark.parametrize(
    ("found", "text"),
    [
        (
            Comparison(True, ("r1", "r2"), ("r3",), ()),
            "r3 diverged from r1 and r2 and stopped .* `raftcoord member replace r3 --peer HOST:PORT`",
        ),
        (Comparison(False, ("r1",), ("r2",), ("r3",)), "r1 and r2 have diverged, but no majority agrees"),
        (Comparison(False, ("r1",), (), ("r2", "r3")), "too few .* Not compared: r2 and r3"),
        (
            Comparison(True, ("r1", "r2"), (), (), ("r3",)),
            "r1 and r2 have the same state. Not connected: r3;",
        ),
    ],
)
def test_cli_verify_fails_on_result_that_needs_operator(found: Comparison, text: str) -> None:
    with pytest.raises(CommandError, match=text):
        format_verdict(found)


def status(name: str, knows: int, version: int = 1) -> dict[str, Any]:
    return {"name": name, "version": f"0.{knows}.0", "cluster_version": version, "cluster_version_max": knows}


@pytest.mark.parametrize(
    ("answers", "text"),
    [
        ([], None),
        ([status("r1", 1), status("r2", 1)], None),
        ([status("r1", 2, 2), status("r2", 2, 1)], None),  # r2 has not applied the upgrade yet
        ([status("r1", 2), status("r2", 1)], "version 2 needs a newer release on r2 (0.1.0)"),
        ([status("r1", 2), ObserveError("no answer")], "version 2 needs an answer from 1"),
        ([status("r1", 2), status("r2", 2)], "`raftcoord upgrade` raises it to 2"),
    ],
)
def test_cli_status_explains_what_blocks_cluster_upgrade(
    answers: list[dict[str, Any] | ObserveError], text: str | None
) -> None:
    assert upgrade_hint({str(number): answer for number, answer in enumerate(answers)}) == text


@pytest.mark.parametrize(
    ("error", "what"),
    [
        (ObserveError(f"127.0.0.1:7400: {'a long path/' * 40}"), "unreachable"),
        (RequestRefused(Code.BUSY, "this replica is starting"), "runs"),
        (RequestRefused(Code.DENIED, "it needs a token " * 20), "access denied"),
    ],
)
def test_cli_status_does_not_wrap_or_truncate_piped_lines(
    error: ObserveError, what: str, capsys: pytest.CaptureFixture[str]
) -> None:
    _print_summary(summarize({"127.0.0.1:7400": error}))
    _, row, *problems = capsys.readouterr().out.splitlines()
    assert row.split()[:2] == ["?", "127.0.0.1:7400"]
    assert what in row
    assert any(str(error) in line for line in problems)


async def test_cli_status_derives_leader_from_follower_responses(tmp_path: Path) -> None:
    async with serving_three(tmp_path) as servers:
        [leader] = [server for server in servers if server.frontend.is_serving]
        followers = [server for server in servers if server is not leader]
        await until(lambda: all(follower.status()["leader_address"] for follower in followers))
        answers: dict[str, dict[str, Any] | ObserveError] = {
            follower.config.listen: follower.status() for follower in followers
        }
        summary = summarize(answers)
        assert (summary["leader"], summary["leader_address"]) == (leader.config.name, leader.config.listen)
        unready = {**leader.status(), "ready": False}
        assert summarize({**answers, leader.config.listen: unready})["leader"] is None
