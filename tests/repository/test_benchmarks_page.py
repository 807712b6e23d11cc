"""Benchmark results are written into the manual and checked against their targets."""

import itertools
import math
from collections.abc import Sequence
from contextlib import nullcontext
from dataclasses import replace
from pathlib import Path
from unittest.mock import Mock

import pytest

from benchmarks import page
from benchmarks.harness import report, targets
from benchmarks.harness.cases import (
    CASES,
    PRODUCTION_CASES,
    REAL_ROUND_TRIP,
    ROUND_TRIPS_MS,
    SYNC,
    client_cases,
    distance_title,
)
from benchmarks.harness.figures import Figure, Load, Series
from benchmarks.harness.generator import Job
from benchmarks.scenarios import failover, side_by_side
from benchmarks.scenarios.sizing import QUOTA
from benchmarks.systems.etcd import ETCD
from benchmarks.systems.raftcoord_replicas import RAFTCOORD
from benchmarks.systems.system import Setup
from benchmarks.systems.zookeeper import ZOOKEEPER
from benchmarks.tasks import queues


def zones(*, times_etcd: float, median_ms: float) -> list[Figure]:
    figures = [
        Figure(
            name=case.title + what,
            unit=unit,
            section="zones",
            values=(1000 * times_etcd if unit == "/s" else median_ms,),
            others={"etcd": Series(values=(1000,))},
        )
        for case in CASES
        if case.section == "zones"
        for what, unit, _ in case.readings
    ]
    times = {distance_title(each, REAL_ROUND_TRIP): each for each in ROUND_TRIPS_MS} | {SYNC: 0.5}
    return figures + [
        Figure(name=name, unit="ms", section="zones", values=(ms,)) for name, ms in times.items()
    ]


def saved(
    path: Path, day: int, *figures: Figure, systems: Sequence[str] = ("etcd 3.5", "redis 7"), **more: str
) -> Path:
    about = {"cores": 2, "file_system": "ext4", "python": "3.11", "systems": systems, **more}
    report.save(figures, about | {"raftcoord": f"0.{day}", "measured_at": f"2030-01-0{day}T00:00:00"}, path)
    return path


@pytest.fixture
def copies(tmp_path: Path) -> list[Path]:
    for original in page.PAGES:
        (tmp_path / original.name).write_bytes(original.read_bytes())
    return [tmp_path / original.name for original in page.PAGES]


def text_of(pages: Sequence[Path]) -> str:
    return "".join(each.read_text("utf-8") for each in pages)


def test_benchmarks_page_has_one_marker_per_table_after_rewrite(tmp_path: Path, copies: list[Path]) -> None:
    sections = ("production", "failover", "slow-sync", "celery", "growth")
    figures = [
        Figure(name=f"new {each}", unit="ms", section=each, values=(1,), others={"etcd": Series(values=(4,))})
        for each in sections
    ]
    for _ in range(2):
        page.write([saved(tmp_path / "a", 1, *figures)], copies)
    text = text_of(copies)
    assert sorted(part["name"] for part in page.PART.finditer(text)) == sorted(page.PARTS)
    assert [text.count(f"| new {each} |") for each in sections] == [1] * len(sections)
    assert "| new failover | 1 ms | 4 ms | 0.25 (0.25–0.25) |" in text


@pytest.mark.parametrize(("value", "verdict"), [(600, "met"), (1501, "MISSED"), (math.inf, "MISSED")])
@pytest.mark.parametrize("role", failover.ROLES)
def test_benchmark_failover_targets_apply_only_to_frozen_leader(
    role: str, value: float, verdict: str
) -> None:
    etcd = {"etcd": Series(values=(1000,))}
    figures = [
        Figure(name=f"leader {fault}: {role}", unit="ms", section="failover", values=(value,), others=etcd)
        for fault in failover.FAULTS
    ]
    assert [line.split()[:3] for line in targets.verdicts(figures)] == [[verdict, "leader", "frozen:"]]


def rows_of(name: str, pages: Sequence[Path]) -> list[str]:
    (part,) = (part[0] for part in page.PART.finditer(text_of(pages)) if part["name"] == name)
    return [line.split(" | ")[0][2:] for line in part.splitlines() if line.startswith("| ")][1:]


def test_benchmarks_page_shows_five_figures_per_zone_distance(tmp_path: Path, copies: list[Path]) -> None:
    page.write([saved(tmp_path / "a", 1, *zones(times_etcd=2, median_ms=3))], copies)
    titles = (
        "256 B writes, 1 connection, median",
        "256 B writes, 100 connections",
        "linearizable reads, 100 connections",
        "lock acquire and release, 1 client, median",
        "longest write pause after SIGKILL of the leader",
    )
    assert rows_of("zones", copies) == [distance_title(ms, each) for ms in ROUND_TRIPS_MS for each in titles]


def test_benchmarks_page_joins_subscribers_and_watchers(tmp_path: Path, copies: list[Path]) -> None:
    etcd = {"etcd": Series(values=(2,))}
    cases = [case for case in client_cases(read_bytes=1, watchers=9) if case.section != "large"]
    figures = [
        Figure(name=one.title, unit="ms", section=one.section, values=(1,), others=etcd) for one in cases
    ]
    page.write([saved(tmp_path / "a", 1, *figures)], copies)
    assert rows_of("pubsub", copies) == [case.title for case in cases]


def test_benchmarks_page_names_the_dask_release_of_each_table(tmp_path: Path, copies: list[Path]) -> None:
    names = {
        "calls": "Queue.put, client",
        "contended": "add, once per task",
        "topics": "64 kB, task to 1 task",
    }
    dask = {"Dask": Series(values=(2,))}
    figures = [Figure(name=names[each], unit="/s", section=each, values=(1,), others=dask) for each in names]
    page.write([saved(tmp_path / "a", 1, *figures, dask="2030.1", old_dask="2025.3")], copies)
    source = "Measured on 2030-01-01 with 2 cores, ext4, Python 3.11, raftcoord 0.1, Dask"
    assert rows_of("dask", copies) + rows_of("dask-topics", copies) == list(names.values())
    for section, release in (("contended", "2030.1"), ("topics", "2025.3")):
        assert f"{names[section]} | 1/s | 2/s | 0.50 (0.50–0.50) |\n\n{source} {release}." in text_of(copies)


def test_benchmarks_page_ratio_is_quotient_of_shown_medians(tmp_path: Path, copies: list[Path]) -> None:
    etcd = {"etcd": Series(values=(1, 8, 2))}
    figure = Figure(name="a read", unit="ms", section="slow-sync", values=(1, 4, 6), others=etcd)
    page.write([saved(tmp_path / "a", 1, figure)], copies)
    assert "| a read | 4 ms | 2 ms | 2.00 (0.50–3.00) |" in text_of(copies)
    assert "raftcoord 0.1, etcd 3.5; medians of 3 rounds." in text_of(copies)


def test_benchmarks_page_says_which_busy_holders_kept_their_lock(tmp_path: Path, copies: list[Path]) -> None:
    busy = Figure(
        name="busy",
        unit="s",
        section="busy-holders",
        values=(44.9,),
        others={"other": Series(values=(45,))},
        details={"pause_s": 45},
    )
    killed = replace(busy, name="killed", values=(10,), others={"other": Series(values=(2,))})
    page.write([saved(tmp_path / "a", 1, busy, killed)], copies)
    assert "| raftcoord | lost after 44.9 s | 10 s |\n| other | kept | 2 s |\n" in text_of(copies)


def test_benchmarks_page_says_what_survived_each_fault(tmp_path: Path, copies: list[Path]) -> None:
    others = {"etcd lock": Series(values=(0.54,))}
    fault = Figure(name="a crash", unit="s", section="postgresql-faults", values=(math.inf,), others=others)
    page.write([saved(tmp_path / "a", 1, fault)], copies)
    assert "| a crash | kept | lost after 0.5 s |\n" in text_of(copies)
    assert "raftcoord 0.1, etcd 3.5.\n" in text_of(copies)


def test_sizing_page_relates_memory_to_quota_usage(tmp_path: Path, copies: list[Path]) -> None:
    figure = Figure(
        name="a key", unit="B", section="objects", values=(600,), others={QUOTA: Series(values=(400,))}
    )
    page.write([saved(tmp_path / "a", 1, figure)], copies)
    assert "| a key | 600 B | 1.5 |" in text_of(copies)


def test_benchmarks_page_leaves_cell_of_unmeasured_system_empty(tmp_path: Path, copies: list[Path]) -> None:
    others = {"RabbitMQ": Series(values=(2,)), "nats": Series(values=(3,))}
    both = Figure(name="both", unit="/s", section="work-queues", values=(1,), others=others)
    one = replace(both, name="one", others={"nats": others["nats"]})
    page.write([saved(tmp_path / "a", 1, both, one)], copies)
    text = text_of(copies)
    assert "| median | raftcoord | RabbitMQ | NATS | ratio to RabbitMQ (range) |" in text
    assert "| both | 1/s | 2/s | 3/s | 0.50 (0.50–0.50) |\n| one | 1/s |  | 3/s |  |" in text


def test_readme_table_has_the_figures_and_versions_of_two_runs(tmp_path: Path, copies: list[Path]) -> None:
    def figures(section: str, names: list[str], other: str) -> list[Figure]:
        others = {other: Series(values=(2,))}
        return [Figure(name=name, unit="/s", section=section, values=(1,), others=others) for name in names]

    calls = [case.title + what for case in PRODUCTION_CASES for what, _, _ in case.readings]
    faults = [f"leader {fault}: {role}" for fault in failover.FAULTS for role in failover.ROLES]
    jobs = [
        queues.row_name(workload, form, processes)
        for workload in queues.WORKLOADS.values()
        for form in workload.forms
        for processes in workload.processes
    ]
    first = saved(
        tmp_path / "a", 1, *figures("production", calls, "etcd"), *figures("failover", faults, "etcd")
    )
    second = saved(tmp_path / "b", 1, *figures(queues.SECTION, jobs, "RabbitMQ"), systems=["RabbitMQ 4"])
    page.write([first, second], copies)
    readme = (tmp_path / "README.md").read_text("utf-8")
    assert "| Lock hand-offs, 16 and 100 clients | 1/s, 1/s | 2/s, 2/s |  |  |  |\n" in readme
    assert "| Counter increments, 16 processes | 1/s |  |  | 2/s |  |\n" in readme
    assert "raftcoord 0.1, etcd 3.5, RabbitMQ 4.\n" in readme


def test_benchmarks_page_gets_newest_figures_and_keeps_other_text(tmp_path: Path, copies: list[Path]) -> None:
    def restart(seconds: float) -> Figure:
        return Figure(name="a restart", unit="s", section="growth", values=(seconds,))

    half = Figure(name="a write", unit="ms", section="latency", values=(1,))
    before = text_of(copies)
    left = page.write(
        [saved(tmp_path / "a", 2, restart(7.5)), saved(tmp_path / "b", 1, restart(9), half)], copies
    )
    assert set(page.PARTS) - set(left) == {"growth"}
    after = text_of(copies)
    source = "Measured on 2030-01-02 with 2 cores, ext4, Python 3.11, raftcoord 0.2."
    assert f"| a restart | 7.5 s |\n\n{source}\n" in after
    assert sum(one != two for one, two in zip(*map(page.PART.split, (before, after)), strict=True)) == 0
    changed = zip(*map(page.PART.finditer, (before, after)), strict=True)
    assert [one["name"] for one, two in changed if one[0] != two[0]] == ["growth"]


@pytest.mark.parametrize(
    ("times_etcd", "median_ms", "missed"), [(6, 7, 0), (5, 7, 1), (6, 7.1, 1), (1, 9, 6)]
)
def test_benchmark_targets_are_reported_as_met_or_missed(
    times_etcd: float, median_ms: float, missed: int
) -> None:
    lines = targets.verdicts(zones(times_etcd=times_etcd, median_ms=median_ms))
    assert (len(lines), sum(line.startswith("MISSED") for line in lines)) == (6, missed)


def test_zone_benchmark_runs_failover_last_on_each_cluster() -> None:
    for distance in ROUND_TRIPS_MS:
        assert [case.measure for case in CASES if case.round_trip_ms == distance][-1] == "failover"


@pytest.mark.parametrize(("watchers", "runs"), [(100, True), (1000, False)])
def test_benchmark_watchers_count_against_connection_limit_of_system(watchers: int, runs: bool) -> None:
    *_, fanout = client_cases(read_bytes=1, watchers=watchers)
    assert side_by_side.can_run(ZOOKEEPER, fanout) is runs


def test_benchmark_of_separate_processes_overrides_calibrated_setup(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    def run_load(cluster: object, job: Job, setup: Setup) -> Load:
        return Load(operations=setup.processes, seconds=1, median_ms=1, p99_ms=1, generator_cpu=1)

    monkeypatch.setattr(side_by_side, "run_load", run_load)
    monkeypatch.setattr(side_by_side, "sync_ms", lambda _: 1)
    system = replace(RAFTCOORD, members=None, start=lambda _: nullcontext(Mock()))
    cases = [case for case in CASES if case.section in ("sets", "processes")]
    figures = side_by_side.measure(cases, systems=[system], rounds=1, seconds=1, folder=tmp_path, say=print)
    assert [figure.value for figure in figures if figure.unit == "/s"] == [2, 16, 16]


def test_benchmark_measures_etcd_once_for_subscribers_and_watchers(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    runs = itertools.count(1)

    def run_load(cluster: object, job: Job, setup: Setup) -> Load:
        return Load(operations=1, seconds=1, median_ms=next(runs), p99_ms=1, generator_cpu=1)

    monkeypatch.setattr(side_by_side, "run_load", run_load)
    monkeypatch.setattr(side_by_side, "sync_ms", lambda _: 1)
    systems = [replace(each, members=None, start=lambda _: nullcontext(Mock())) for each in (RAFTCOORD, ETCD)]
    cases = [case for case in client_cases(read_bytes=1, watchers=9) if case.listeners == 9]
    figures = side_by_side.measure(cases, systems=systems, rounds=1, seconds=1, folder=tmp_path, say=print)
    assert len({figure.value for figure in figures}) == 4
    etcd = [figure.others["etcd"].value for figure in figures]
    assert etcd[:2] == etcd[2:]
    assert etcd[0] != etcd[1]
