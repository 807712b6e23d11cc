"""`raftcoord demo`: every part passes with the leader killed midway, and the checks detect failures."""

import re
import subprocess
import sys

import pytest

from raftcoord.demo import parts

TITLES = [part.title for part in parts.PARTS]


@pytest.mark.slow
def test_demo_passes_every_part_with_leader_killed() -> None:
    demo = subprocess.run(
        [sys.executable, "-m", "raftcoord.cli", "demo"],
        capture_output=True,
        text=True,
        check=False,
    )
    assert demo.returncode == 0, demo.stdout + demo.stderr
    assert "Traceback" not in demo.stderr
    verdicts = [line for line in demo.stdout.splitlines() if "| killed " in line]
    assert [line.partition(" | ")[0] for line in verdicts] == TITLES
    for line in verdicts:
        assert line.endswith("| PASS"), line
        found = re.search(r"killed replica \d at ([\d,]+) of ([\d,]+) \| failover (\d+) ms", line)
        assert found, line
        reached, total, failover_ms = (int(text.replace(",", "")) for text in found.groups())
        assert 0 < reached < total, line
        assert 0 < failover_ms < 10_000, line
    assert str(parts.POWERS) in verdicts[0]
    assert "5 messages" in verdicts[1]
    assert str(list(range(2, 12))) in verdicts[3]
    assert str(list(range(2, 12))) in verdicts[4]
    assert "2,000 items, 0 missing, 0 duplicated" in verdicts[5]


@pytest.mark.parametrize(
    ("taken", "text"),
    [
        ([[*range(1, 2_000)]], "1 missing, 0 duplicated"),
        ([[*range(1, 2_001)], [7]], "0 missing, 1 duplicated"),
        ([[*range(1, 2_002)]], "0 missing, 0 duplicated"),
    ],
)
def test_demo_check_detects_lost_or_duplicated_items(taken: list[list[int]], text: str) -> None:
    finding = parts.PARTS[-1].check(taken)
    assert not finding.passed
    assert text in finding.text


def test_demo_check_detects_wrong_computed_result() -> None:
    assert parts.PARTS[0].check(parts.POWERS).passed
    assert not parts.PARTS[0].check([*parts.POWERS[:-1], 100_001]).passed
