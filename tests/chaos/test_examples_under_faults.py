"""Runs the tutorials, the examples and the guides' patterns under fault injection."""

import re
import runpy
import sys
from collections.abc import Callable
from functools import partial
from pathlib import Path
from typing import Any

import pytest

from raftcoord import Client, Queue, Schedule, Variable

pytestmark = [pytest.mark.slow, pytest.mark.sampled]

ROOT = Path(__file__).resolve().parents[2]
TTL = "2s"


def example(name: str) -> dict[str, Any]:
    """Return an example's globals without running its main block."""
    return runpy.run_path(str(ROOT / "examples" / f"{name}.py"))


def tutorial_script(page: str, file: str, directory: Path, *arguments: str) -> Callable[[], object]:
    """Return a callable that runs the first version of a tutorial's script."""
    text = (ROOT / "docs" / "getting-started" / page).read_text("utf-8")
    found = re.search(rf'^```python title="{file}"\n(.*?)^```$', text, re.MULTILINE | re.DOTALL)
    assert found is not None
    (directory / file).write_text(found[1], encoding="utf-8")
    sys.argv[1:] = arguments
    return partial(runpy.run_path, str(directory / file), run_name="__main__")


def test_worker_pool_tutorial_loses_no_job_under_faults(
    raftcoord_chaos: Any, tmp_path: Path, capfd: pytest.CaptureFixture[str]
) -> None:
    jobs = ["cat.jpg", "large.jpg", "dog.jpg"]
    Queue("thumbnails").put_many(jobs)
    worker = tutorial_script("tutorial-worker-pool.md", "worker.py", tmp_path)
    printed: list[str] = []

    def all_done() -> bool:
        printed.append(capfd.readouterr().out)
        return all(f"done {job}" in "".join(printed) for job in jobs)

    raftcoord_chaos.run(worker, worker, until=all_done, timeout="2m")


def test_leader_election_tutorial_always_fails_over_under_faults(
    raftcoord_chaos: Any, tmp_path: Path
) -> None:
    importer = tutorial_script("tutorial-leader-election.md", "importer.py", tmp_path, "anna")
    imports = []

    def look() -> bool:
        imports.append(Variable("last import").delete())  # the current leader sets it again
        return sum(imports) >= 20

    raftcoord_chaos.run(importer, importer, until=look)


def test_queue_transaction_example_forwards_each_item_once_under_faults(raftcoord_chaos: Any) -> None:
    pass_on = example("queue_transaction")["pass_on"]
    Queue("names").put_many(["cat", "dog", "eel"])

    def worker() -> None:
        with Client(session_ttl=TTL) as client:
            for claim in Queue("names").claims():
                with claim:
                    pass_on(client, claim, claim.value.upper())

    raftcoord_chaos.run(worker, worker, until=lambda: Queue("pictures").qsize() >= 3)
    assert sorted(item.value for item in Queue("pictures").items()) == ["CAT", "DOG", "EEL"]


def test_deduplication_example_enqueues_each_payment_once_under_faults(raftcoord_chaos: Any) -> None:
    shop = partial(example("queue_deduplication")["order_payments"], crashes=False)
    raftcoord_chaos.run(shop, shop)
    assert sorted(Queue("payments").get(batch=True)) == [1, 2, 3]


def has_joined() -> bool:
    try:
        Queue("jobs to wait for").join(timeout=1)
    except TimeoutError:
        return False
    return True


def test_queue_join_example_waits_for_all_jobs_under_faults(raftcoord_chaos: Any) -> None:
    work = partial(example("queue_join")["work"], crashes=False)
    Queue("jobs to wait for").put_many(["a", "b", "c"])
    raftcoord_chaos.run(work, work, until=has_joined)
    assert Variable("jobs done").get() >= 3


def test_leader_election_example_elects_both_candidates_under_faults(
    raftcoord_chaos: Any, capfd: pytest.CaptureFixture[str]
) -> None:
    program = example("leader_election")["program"]
    raftcoord_chaos.run(*(partial(program, name, crashes=False) for name in ("anna", "ben")))
    output = capfd.readouterr().out
    assert "anna leads" in output
    assert "ben leads" in output


def test_schedule_enqueues_no_duplicate_run_under_faults(raftcoord_chaos: Any) -> None:
    jobs = Queue("every second")

    def work() -> None:
        Schedule("every second", into="every second", every="1s").run()

    raftcoord_chaos.run(work, work, work, until=lambda: jobs.qsize() >= 6)
    due = [item.value["due"] for item in jobs.items()]
    assert len(set(due)) == len(due)


def test_cache_stampede_example_stores_result_under_faults(raftcoord_chaos: Any) -> None:
    names = example("cache_stampede")
    answer, client = names["answer"], names["client"]
    Variable("answer").delete()
    raftcoord_chaos.run(answer, answer, answer)
    assert Variable("answer").get() == 42
    client.close()


def test_variable_update_applies_exactly_once_under_leader_faults(raftcoord_chaos: Any) -> None:
    def add_words(words: dict[str, int]) -> dict[str, int]:
        return {word: words.get(word, 0) + 1 for word in ("a", "rose")}

    def count() -> None:
        with Client(session_ttl=TTL):
            Variable("words").update(add_words, default={})

    raftcoord_chaos.run(
        count, count, kinds=("leader_crash", "leader_partition", "leader_power_loss", "slow_network")
    )
    assert Variable("words").get() == {"a": 2, "rose": 2}
