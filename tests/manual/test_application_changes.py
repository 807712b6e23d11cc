"""Follows each row of "Changing a running application", with old and new code running together."""

import inspect
import re
import subprocess
import sys
from functools import partial
from pathlib import Path

import pytest

import raftcoord
from raftcoord import (
    Client,
    InconsistentCount,
    InconsistentMaxLeases,
    InconsistentOptions,
    InconsistentParties,
    LocalCluster,
    MessagesMissed,
    Queue,
    WrongType,
    aio,
)
from raftcoord.client.handle import Handle
from tests.manual.deploys import brokers, primitives
from tests.manual.deploys.brokers import CeleryShop, DramatiqShop

DOCS = Path(__file__).resolve().parents[2] / "docs"
PAGE = (DOCS / "operations/changing-an-application.md").read_text("utf-8")
OPTIONS_BY_TITLE = {
    title: re.findall(r"`(\w+)`", rest) for title, rest in re.findall(r"(?m)^\| \*\*(.+?)\*\*(.*?)\|", PAGE)
}

# Each row's title, the classes whose options it names, its deploy, and the error or harm of an unsafe order.
ROWS = [
    ("Semaphore limit", "Semaphore", primitives.semaphore_limit, InconsistentMaxLeases),
    ("Queue option", "Queue", primitives.queue_options, InconsistentOptions),
    ("Dead-letter queue", "Queue", primitives.dead_letter_queue, "lost or dead-lettered"),
    *(
        ("Topic retention", "Pub", partial(primitives.topic_retention, option=option), MessagesMissed)
        for option in OPTIONS_BY_TITLE["Topic retention"]
    ),
    ("Idle expiry", "Event Latch Semaphore Pub", primitives.idle_expiry, None),
    ("Rate", "RateLimit", primitives.rate, None),
    ("Bucket size", "RateLimit", primitives.bucket_size, "callers are blocked"),
    ("Latch count", "Latch", primitives.latch_count, InconsistentCount),
    ("Barrier size", "Barrier", primitives.barrier_size, InconsistentParties),
    ("Schedule item", "Schedule", primitives.schedule_item, WrongType),
    ("Schedule timing", "Schedule", primitives.schedule_timing, "missed runs were discarded"),
    ("Schedule under `run()`", "", primitives.schedule_under_run, None),
    ("New field with a default", "", primitives.field_with_default, "the field was erased"),
    ("New required field", "", primitives.required_field, WrongType),
    ("Renamed field", "", primitives.renamed_field, "read the default"),
    ("New enum member", "", primitives.enum_member, WrongType),
    ("New `NamedTuple` field", "", primitives.named_tuple_field, WrongType),
    ("New Celery task", "", partial(brokers.new_task, shop=CeleryShop), "tasks were discarded"),
    (
        "Celery delivery limit",
        "",
        partial(brokers.delivery_limit, shop=CeleryShop, pauses=True),
        "limit stayed",
    ),
    ("Celery beat entry", "", partial(brokers.beat_entry, shop=CeleryShop), None),
    ("New Dramatiq actor", "", partial(brokers.new_task, shop=DramatiqShop), "tasks were dead-lettered"),
    (
        "Dramatiq delivery limit",
        "",
        partial(brokers.delivery_limit, shop=DramatiqShop, pauses=False),
        "limit stayed",
    ),
]
# Arguments that no other client has to agree with.
NOT_STORED = {"self", "name", "client", "timeout", "type", "on_lost", "fenced"}
NOT_STORED_BY_CLASS = {
    "Election": {"value"},
    "MultiLock": {"names"},
    "QueueGroup": {"queues"},
    "Sub": {"from_offset", "prefetch", "on_missed", "read_from_followers", "skip_invalid"},
}


def case(title, *values):
    marks = [pytest.mark.sampled] if "Celery" in title else []
    return pytest.param(*values, id="-".join(re.findall(r"\w+", title.lower())), marks=marks)


@pytest.mark.slow
@pytest.mark.parametrize("deploy", [case(title, deploy) for title, _, deploy, _ in ROWS])
def test_safe_order_and_rollback_do_no_harm(deploy, tmp_path):
    deploy(tmp_path)


@pytest.mark.slow
@pytest.mark.sampled
@pytest.mark.parametrize(
    ("deploy", "harm"), [case(title, deploy, harm) for title, _, deploy, harm in ROWS if harm]
)
def test_unsafe_order_does_the_documented_harm(deploy, harm, tmp_path):
    with pytest.raises(AssertionError, match=harm) if isinstance(harm, str) else pytest.raises(harm):
        deploy(tmp_path, is_safe=False)


def test_every_row_has_a_deploy():
    assert {title for title, *_ in ROWS} == set(OPTIONS_BY_TITLE)
    assert PAGE.count("\n| ") == 1 + len(OPTIONS_BY_TITLE)


def test_every_stored_option_has_a_row():
    classes = {name: kind for name in aio.__all__ if inspect.isclass(kind := getattr(aio, name))}
    stored = {
        (name, option)
        for name, kind in classes.items()
        if issubclass(kind, Handle) and kind is not aio.Claim  # applications do not construct claims
        for method in (kind.__init__, getattr(kind, "configure", kind.__init__))
        for option in inspect.signature(method).parameters
        if option not in NOT_STORED | NOT_STORED_BY_CLASS.get(name, set())
    }
    assert stored == {
        (name, option)
        for title, names, *_ in ROWS
        for name in names.split()
        for option in OPTIONS_BY_TITLE[title]
    }


@pytest.mark.slow
@pytest.mark.parametrize("page", ["docs/operations/changing-an-application.md"])  # for test_discovery.py
def test_sample_lets_old_and_new_code_run_together(page):
    [sample] = re.findall(r"(?s)```python\n(.*?)```", (DOCS.parent / page).read_text("utf-8"))

    def work(max_leases, deliveries_max):
        with raftcoord.Semaphore(max_leases, "downloads"):
            Queue("jobs", deliveries_max=deliveries_max, dead_letter="failed").put("job")

    with LocalCluster(1) as cluster, Client(cluster.address):
        work(3, 5)
        exec(sample, {"raftcoord": raftcoord})
        work(5, 10)
        work(3, 5)
        assert raftcoord.Semaphore(name="downloads").status().max_leases == 5


@pytest.mark.slow
def test_tutorial_worker_survives_job_with_new_enum_member(environment):
    page = (DOCS / "getting-started/tutorial-worker-pool.md").read_text("utf-8")
    script = re.findall(r'(?s)```python title="worker.py"\n(.*?)```', page)[-1]
    typed = 'Queue("thumbnails", retry_delay=0, type=enum.StrEnum("Size", "small"), '
    script = "import enum\n" + script.replace('Queue("thumbnails", ', typed).replace("sleep(2)", "sleep(0)")
    with LocalCluster(1) as cluster, Client(cluster.address):
        Queue("thumbnails").put_many(["large", "small"])
        output = subprocess.check_output(
            [sys.executable, "-c", script + "jobs.work(make_thumbnail, concurrency=4, timeout=0)"],
            env={**environment, "RAFTCOORD_ADDRESS": cluster.address},
            text=True,
        )
        assert "done small" in output
        assert [item.value for item in Queue("failed thumbnails").items()] == ["large"]
