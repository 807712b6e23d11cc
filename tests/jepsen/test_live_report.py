"""What a live run concludes from its observations, and how it words the outcome."""

import json
import math
from dataclasses import asdict
from datetime import datetime
from pathlib import Path
from typing import Any

import pytest

from jepsen_tests.__main__ import main
from jepsen_tests.live.timeline import Timeline
from jepsen_tests.run import RunNotes, analyze
from jepsen_tests.settings import Settings
from jepsen_tests.verdict import Fault
from raftcoord.admin.observer import ObserveError, RequestRefused
from raftcoord.protocol.errors import Code
from tests.jepsen.history_builder import History

pytestmark = pytest.mark.slow

NOON = datetime(2026, 3, 2, 12).timestamp()
NAMES = ("n1", "n2", "n3")
UNSET = {"kind": "fail", "error": "CallTimeout: variable 'x' is not set"}


def statuses(
    leader: str, term: int = 1, *, down: str = "", cluster: str = "a", **fields: Any
) -> dict[str, Any]:
    return {
        f"{cluster}-{name}": {
            "name": name,
            "identity": cluster + name,
            "founders": {"n1": cluster},
            "formed": True,
            "ready": True,
            "role": "leader" if name == leader else "follower",
            "term": term,
            "uptime_s": 100,
            "version": "0.7.0",
            "peers": [{"name": peer, "connected": peer not in down} for peer in NAMES if peer != name],
            **fields,
        }
        for name in NAMES
        if name not in down
    }


def observed(*polls: dict[str, Any]) -> list[tuple[str, str]]:
    """Poll once a second, while calls succeed."""
    timeline = Timeline()
    for second, results in enumerate(polls):
        timeline.add_statuses(results, second, second + 0.1)
        timeline.add_success(second + 0.1)
        timeline.add_success(second + 0.6)
    return [
        (one.name, one.text) for one in timeline.faults(start_s=0, recovered_s=math.inf, end_s=len(polls))
    ]


def stored_run(directory: Path, history: History, workload: str = "register", **notes: Any) -> Path:
    events = sorted(history.events, key=lambda event: event["time"])
    (directory / "history.jsonl").write_text("".join(json.dumps(event) + "\n" for event in events))
    settings = Settings(workload=workload, time_limit_s=math.inf, namespace="jepsen/1")
    stored = {"settings": asdict(settings), "notes": asdict(RunNotes(started_at=NOON, **notes))}
    (directory / "results.json").write_text(json.dumps(stored))
    return directory


def two_writes() -> History:
    """The writes are acknowledged 2 s and 4 s after noon."""
    return History().call("write", 1, 1).call("write", 2, 2)


class TestTimeline:
    def test_healthy_cluster_shows_no_fault_even_if_observer_misses_replica(self) -> None:
        partial = {**statuses("n1"), "a-n3": ObserveError("timed out")}
        assert observed(statuses("n1"), partial, statuses("n1")) == []

    def test_killed_leader_shows_one_change_and_its_absence(self) -> None:
        polls = statuses("n1"), statuses("", down="n1"), statuses("n2", 2, down="n1"), statuses("n2", 2)
        assert observed(*polls) == [
            ("leader change", "n1 (term 1) to n2 (term 2)"),
            ("disconnection", "n1"),
        ]

    def test_restart_is_one_row_that_covers_its_disconnection(self) -> None:
        back = statuses("n1")
        back["a-n3"]["uptime_s"] = 1
        up, down = statuses("n1"), statuses("n1", down="n3")
        assert observed(up, down, down, back) == [("restart", "n3")]
        unconnected = back | {"a-n1": down["a-n1"]}  # n3 responds, but the leader cannot reach it
        assert observed(up, down, unconnected, back) == [("restart", "n3")]
        both = [("disconnection", "n3"), ("restart", "n3")]
        assert sorted(observed(up, down, *[unconnected] * 12, back)) == both
        assert observed(up, *[up | down] * 2, down, back) == both
        assert observed(up, down, up, back) == both
        assert observed(up, up | down, down, back) == [("restart", "n3")]
        assert observed(up, statuses("n1", down="n2"), back) == [("restart", "n3"), ("disconnection", "n2")]

    def test_reelection_and_upgrade_are_shown(self) -> None:
        found = observed(statuses("n1"), statuses("n1", 2, uptime_s=1, version="0.8.0"))
        assert ("leader change", "n1 (term 1) to n1 (term 2)") in found
        assert ("restart", "n3, from release 0.7.0 to 0.8.0") in found

    def test_refused_token_and_split_brain_are_noticed(self) -> None:
        timeline = Timeline()
        timeline.add_statuses({"a-n1": RequestRefused(Code.UNAUTHENTICATED, "")}, 0, 0)
        assert timeline.is_token_refused
        timeline.add_statuses(statuses("n1") | statuses("", cluster="b"), 1, 1)
        assert not timeline.is_token_refused
        assert not timeline.split
        timeline.add_statuses(statuses("n1") | statuses("n2", cluster="b"), 2, 2)
        assert len(timeline.split) == 2

    def test_leader_is_stable_only_since_its_last_absence(self) -> None:
        timeline, since = Timeline(), []
        for second, results in enumerate((statuses("n1"), statuses("n1"), {}, statuses("n1"))):
            timeline.add_statuses(results, second, second)
            since.append(timeline.stable_since_s)
        assert since == [0, 0, math.inf, 3]

    @pytest.mark.parametrize(("recovered_s", "outages"), [(135, [34]), (math.inf, [34, 15])])
    def test_outages_are_whole_gaps_until_final_read(self, recovered_s: float, outages: list[float]) -> None:
        timeline = Timeline()
        for at_s in (135, 100.5, 134.5):
            timeline.add_success(at_s)
        faults = timeline.faults(start_s=100, recovered_s=recovered_s, end_s=150)
        assert [fault.outage_s for fault in faults] == outages
        assert (faults[0].start_s, faults[0].end_s) == (0.5, 34.5)

    def test_short_event_shows_whole_gap_that_it_overlaps(self) -> None:
        timeline = Timeline()
        for at_s, term in ((0.2, 1), (0.4, 2), (10, 2), (11, 3)):
            timeline.add_statuses(statuses("n1", term), at_s, at_s)
        for at_s in (0.5, 30.5):
            timeline.add_success(at_s)
        faults = timeline.faults(start_s=0, recovered_s=30.5, end_s=90)
        assert [fault.outage_s for fault in faults if fault.name == "leader change"] == [0.5, 30]


@pytest.mark.parametrize(
    ("workload", "history", "headline"),
    [
        ("register", two_writes().call("read", None, 2), "No guarantee was violated, but no fault was seen"),
        ("register", two_writes().call("read", None, 1), "A write acknowledged at 12:00:04 was lost."),
        ("register", two_writes().call("cas", [1, 3], [1, 3]), "A write acknowledged at 12:00:04 was lost."),
        ("register", two_writes().call("read", None, **UNSET), "A write acknowledged at 12:00:02 was lost."),
        (
            "register",
            two_writes().call("read", None, 1).call("read", None, 2),  # stale, not lost
            "A read at 12:00:05 returned a stale value, written at 12:00:02.",
        ),
        (
            "register",
            History().call("add", 1, 1).call("add", 1, 2).call("add", 1, 2),
            "A write acknowledged at 12:00:04 was lost.",
        ),
        (
            "register",
            History().call("add", 1, 1).call("add", 1, 2).call("read", None, 1).call("add", 1, 3),
            "A read at 12:00:05 returned a stale value, written at 12:00:02.",
        ),
        (
            "queue",
            History().call("put", [7], [7]).call("put", [8], [8]).call("drain_finally", None, [7]),
            "A write acknowledged at 12:00:04 was lost.",
        ),
        (
            "lock",
            History().call("acquire", True, 5).call("release", 5, 5).call("acquire", True, 4),
            "A fencing token did not increase at 12:00:05.",
        ),
        (
            "barrier",
            History().call("barrier_wait", None, kind="fail").call("barrier_wait", None, 0, process=2),
            "A client passed a barrier alone at 12:00:03.",
        ),
    ],
)
def test_live_report_leads_with_one_sentence(
    tmp_path: Path, workload: str, history: History, headline: str
) -> None:
    assert analyze(stored_run(tmp_path, history, workload)).headline.startswith(headline)
    assert f'<p class="headline">{headline}' in (tmp_path / "report.html").read_text()


def test_live_report_shows_decisive_calls_before_wall_clock_timeline(tmp_path: Path) -> None:
    outage = Fault(name="outage", start_s=4, end_s=65, text="no call succeeded", outage_s=61)
    change = Fault(name="leader change", start_s=4, end_s=5, text="<n1> to n2")
    notes = {"observed": [asdict(outage), asdict(change)]}
    valid = analyze(stored_run(tmp_path, two_writes(), **notes))
    assert valid.headline == "No guarantee was violated through 1 leader change and 1 outage (61.0 s)."
    analyze(stored_run(tmp_path, two_writes().call("read", None, 1), **notes))
    page = (tmp_path / "report.html").read_text()
    parts = [
        "write(x, 1)",
        "write(x, 2)",
        "then lost",
        "read(x)",
        "returned 1; it found the value written at 12:00:02.000",
        "12:00:04.0 to 12:01:05.0",
        "&lt;n1&gt; to n2",
    ]
    assert sorted(parts, key=page.index) == parts
    analyze(stored_run(tmp_path, two_writes().call("read", None, **UNSET)))
    assert "<td>found it unset</td>" in (tmp_path / "report.html").read_text()


@pytest.mark.parametrize(
    ("file", "text", "message"),
    [
        ("results.json", None, "results.json is missing"),
        ("history.jsonl", None, "history.jsonl is missing"),
        ("history.jsonl", '{"f": "read"}\n', "history.jsonl is not in this suite's format"),
        ("history.jsonl", "{:type :invoke}\n", "history.jsonl is not in this suite's format"),
        ("results.json", "{}", "results.json is not in this suite's format"),
    ],
)
def test_analyze_says_what_is_missing(
    tmp_path: Path, capsys: pytest.CaptureFixture[str], file: str, text: str | None, message: str
) -> None:
    history = stored_run(tmp_path, two_writes()) / "history.jsonl"
    assert main(["analyze", str(history)]) == 0
    if text is None:
        (tmp_path / file).unlink()
    else:
        (tmp_path / file).write_text(text)
    assert main(["analyze", str(history if history.exists() else tmp_path)]) == 2
    assert message in capsys.readouterr().err
