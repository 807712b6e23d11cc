"""The pytest report for a test that fails under a seed. The failing tests are in `failing.py`."""

import re
import subprocess
import sys
from pathlib import Path

import pytest

from raftcoord.testing.chaos.report import TimelineEvent, abridge

pytestmark = pytest.mark.slow

FAILING = Path(__file__).with_name("failing.py")


def fail(test: str, *options: str, code: int = 1) -> str:
    """Run one of the failing tests in a pytest subprocess, and return its output."""
    done = subprocess.run(
        [sys.executable, "-m", "pytest", "-q", "-p", "no:cacheprovider", f"{FAILING}::{test}", *options],
        capture_output=True,
        text=True,
        check=False,
    )
    assert done.returncode == code, done.stdout + done.stderr
    return done.stdout


def test_chaos_failure_report_names_fault_and_replay_command() -> None:
    first = fail("test_an_order_is_lost")
    assert re.search(r"^Trace, reproduced with one (kill|pause) of worker .*:$", first, re.MULTILINE)
    options = re.search(r'^Reproduce with: pytest ".*" (.* --raftcoord-fault \w+@\d)$', first, re.MULTILINE)
    assert options is not None
    assert trace_of(fail("test_an_order_is_lost", *options[1].split())) == trace_of(first) != []


def test_chaos_test_passes_beside_native_thread_if_warnings_are_errors(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    """Each run is forked, and since Python 3.15, the warning about threads can raise."""
    (tmp_path / "with_thread.py").write_text("import faulthandler; faulthandler.dump_traceback_later(600)")
    monkeypatch.setenv("PYTHONPATH", str(tmp_path), prepend=":")
    fail("test_correct_worker_passes", "-p", "with_thread", "-W", "error", code=0)


def test_passing_chaos_test_reports_injection_point_coverage() -> None:
    output = fail("test_correct_worker_passes", code=0)
    assert re.search(
        r"::test_correct_worker_passes: runs: 4, faults injected: \d, injection points reached: 2 of 2",
        output,
    )


def test_random_chaos_seeds_inject_faults_even_into_short_test() -> None:
    found = re.search(
        r"faults injected: (\d+)", fail("test_correct_worker_passes", "--raftcoord-seeds", "12", code=0)
    )
    assert found is not None
    assert int(found[1]) > 12


def test_chaos_replays_seed_once_after_the_fault_free_run(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setenv("SEEDS", str(tmp_path / "seeds"))
    fail("test_records_its_seed", "--raftcoord-seed", "17", code=0)
    assert (tmp_path / "seeds").read_text().split()[1:] == ["17"]


def test_abridged_chaos_trace_keeps_first_events() -> None:
    events = [TimelineEvent(number, "worker", "set", is_fault=number == 50) for number in range(100)]
    assert list(abridge(events))[:11] == [*map(str, events[:10]), f"{'…':>9}"]


def test_chaos_failure_shrinks_to_needed_faults_and_replays_by_seed() -> None:
    first = fail("test_an_order_is_lost_in_a_deployment", "--raftcoord-seeds", "200")
    seed = re.search(r"^Seed (\d+) fails\.$", first, re.MULTILINE)
    assert seed is not None
    assert re.search(r"^Trace, reproduced with 1 of \d faults:$", first, re.MULTILINE)
    assert re.search(r"^ +[\d.]+ s  worker +queue 'orders': get → 7$", first, re.MULTILINE)
    assert f'pytest "{FAILING.relative_to(Path.cwd())}::test_an_order_is_lost_in_a_deployment" ' in first
    assert "is not deterministic" not in first
    again = fail("test_an_order_is_lost_in_a_deployment", "--raftcoord-seed", seed[1])
    assert trace_of(again) == trace_of(first)


def trace_of(output: str) -> list[str]:
    return re.findall(r"^ +[\d.]+ s  .*$", output, re.MULTILINE)


def test_chaos_reports_nondeterministic_test_with_first_difference() -> None:
    output = fail("test_nondeterministic_worker_fails_differently_on_replay")
    assert "The test is not deterministic: replaying the seed gave a different run" in output
    assert re.search(r"The first difference:\n.* set \d+\n.* set \d+$", output, re.MULTILINE)


def test_chaos_attributes_replica_failure_to_raftcoord_not_user_code() -> None:
    output = fail("test_replica_failure_fails_chaos_run")
    assert re.search(r"With seed 1, raftcoord \S+ itself violated a guarantee", output)
    assert "not a bug in your code" in output


def test_chaos_reports_line_where_test_blocks_forever() -> None:
    output = fail("test_get_on_empty_queue_blocks_forever")
    assert re.search(r'Queue\("orders"\).get\(\)\n+The test is blocked here: nothing has happened', output)


@pytest.mark.raftcoord_seeds(1)
def test_chaos_test_can_call_pytest_skip(raftcoord_chaos: object) -> None:
    pytest.skip("because it can")


def test_chaos_default_names_do_not_depend_on_what_ran_before_the_test(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    """A replay loads fewer conftest files. A refused write names its holder, and a nack stores that text."""
    (tmp_path / "ran_before.py").write_text(
        "import asyncio, concurrent.futures, threading\n"
        "asyncio.run(asyncio.sleep(0)), threading.Thread(), concurrent.futures.ThreadPoolExecutor()"
    )
    monkeypatch.setenv("PYTHONPATH", str(tmp_path), prepend=":")
    for name, options in {"search": ("-p", "ran_before"), "replay": ()}.items():
        monkeypatch.setenv("NAMES", str(tmp_path / name))
        fail("test_records_its_default_names", *options, "--raftcoord-seed", "1", code=0)
    search, replay = ((tmp_path / name).read_text() for name in ("search", "replay"))
    assert re.search(r"Holder: task Task-\d+", search)
    assert search == replay
