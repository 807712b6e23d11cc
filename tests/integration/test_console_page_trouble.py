"""What the web UI says in a real browser about failing jobs, blocked groups and outages."""

import contextlib
import json
import re
import shlex
import signal
import sys
import threading
import time
from collections.abc import Callable, Iterator
from pathlib import Path
from typing import Any

import pytest

from raftcoord import Admin, Client, Queue, Variable
from raftcoord.local.local_cluster import LocalCluster
from tests.integration.browser import CHROMIUM, Browser
from tests.integration.console_page import click, element_with_text, page_of, show_view, text_of, ui_process
from tests.integration.processes import Run

pytestmark = [pytest.mark.slow, pytest.mark.skipif(CHROMIUM is None, reason="Chromium is not installed")]


def test_web_ui_counts_parked_items_and_leads_from_a_blocked_group_to_its_command(
    raftcoord: Run, tmp_path: Path
) -> None:
    hostile = "<img src=x onerror=document.title='owned'>"
    with (
        LocalCluster(1) as cluster,
        Client(cluster.address, session_ttl="1m", set_as_default=False) as client,
        page_of(cluster) as url,
        Browser(tmp_path / "profile") as browser,
    ):
        orders = Queue("orders", client=client)
        orders.put_many([hostile, "paid", "shipped"], group=hostile)
        claim = orders.claim()
        browser.open(f"{url}#/queues")
        browser.until(rf"/orders\s+Active/.test({text_of('#queues')})")
        assert browser.run(text_of("#queues td[data-title=Parked]")) == "2"
        claim.nack(delay="1h", reason="bad address")
        browser.until(rf"/orders\s+Blocked group/.test({text_of('#queues')})")
        show_view(browser, "Overview")
        click(browser, "#stalled button", "Show how to unblock it")
        browser.until("document.querySelector('#queue .notice')")
        notice = browser.run(text_of("#queue .notice"))
        assert (notice.count(hostile), "bad address" in notice) == (2, True)
        assert browser.run(text_of("#queue .summary tbody")).split() == [
            *hostile.split(),
            "Blocked",
            "2",
            "1",
        ]
        command = browser.run("[...document.querySelectorAll('#queue .notice code')].at(-1).innerText")
        assert raftcoord(*shlex.split(command)[1:]).code == 0
        browser.until("!document.querySelector('#queue .notice')")
        assert [item.value for item in orders.items() if not item.is_parked] == ["paid"]
        assert browser.run("document.title") == "raftcoord"


@contextlib.contextmanager
def working(jobs: Queue, handle: Callable[[Any], None]) -> Iterator[None]:
    worker = threading.Thread(target=jobs.work, args=(handle,))
    worker.start()
    try:
        yield
    finally:
        jobs.stop_claims()
        worker.join()


def fail(claim: Any) -> None:
    time.sleep(0.01)
    raise ValueError("bad payload")


def test_web_ui_calls_a_job_that_keeps_failing_failing_and_its_worker_no_producer(
    cluster: LocalCluster, client: Client, tmp_path: Path
) -> None:
    jobs = Queue("poisoned", client=client, retry_delay=0, maxsize=2)
    jobs.put("poison")
    with page_of(cluster) as url, Browser(tmp_path / "profile") as browser:
        browser.open(f"{url}#/queues")
        with working(jobs, fail):
            browser.until(rf"/poisoned\s+Failing/.test({text_of('#queues')})")
            click(browser, "#queues button.name", "poisoned")
            shown = set()
            while len(shown) < 3:  # each poll has a higher count
                browser.until(f"/has failed [0-9,]+ times/.test({text_of('#queue')})")
                shown.add(browser.run(text_of("#queue .summary .notice")))
                assert "Failing" in browser.run(text_of("#queue .state-title"))
                assert "Producers" not in browser.run(text_of("#queue"))
                time.sleep(0.2)
        jobs.put("second")
        with Client(cluster.address, name="producer", set_as_default=False) as producer:
            put = threading.Thread(target=Queue("poisoned", client=producer).put, args=("third",))
            put.start()
            browser.until(f"{text_of('#queue')}.includes('Producers waiting for capacity: producer')")
            assert "Consumers: none" in browser.run(text_of("#queue"))
            jobs.get()
            put.join()


def test_web_ui_counts_a_get_as_a_consumer_but_not_a_cancellation(
    cluster: LocalCluster, client: Client, tmp_path: Path
) -> None:
    jobs = Queue("unread", client=client)
    jobs.put_many(range(5))
    with page_of(cluster) as url, Browser(tmp_path / "profile") as browser:
        browser.open(f"{url}#/queues")
        browser.until(rf"/unread\s+No consumers\s+5/.test({text_of('#queues')})")
        assert jobs.cancel(id=next(jobs.items()).id)
        browser.until(rf"/unread\s+No consumers\s+4/.test({text_of('#queues')})")
        jobs.get()
        browser.until(rf"/unread\s+Active\s+3/.test({text_of('#queues')})")


@pytest.mark.skipif(sys.platform == "win32", reason="Windows cannot suspend a process")
def test_web_ui_says_that_its_data_is_stale_while_the_command_is_suspended(
    cluster: LocalCluster, client: Client, tmp_path: Path
) -> None:
    Queue("stale", client=client).put(1)
    with ui_process(cluster) as (process, url), Browser(tmp_path / "profile") as browser:
        browser.open(f"{url}#/queues")
        click(browser, "#queues button.name", "stale")
        browser.until(f"{text_of('#verdict')} === 'Cluster healthy'")
        for _ in range(2):
            process.send_signal(signal.SIGSTOP)
            try:
                browser.until(f"{text_of('#verdict')} === 'Stale data'")
                for place in ("main", "#object"):
                    assert "This data is stale" in browser.run(text_of(place))
            finally:
                process.send_signal(signal.SIGCONT)
            browser.until(f"{text_of('#verdict')} === 'Cluster healthy'")
            assert "is stale" not in browser.run(text_of("body"))


def test_web_ui_says_that_a_cancelled_edit_may_still_be_written(tmp_path: Path) -> None:
    with (
        LocalCluster(1) as cluster,
        Client(cluster.address, set_as_default=False) as client,
        page_of(cluster) as url,
        Browser(tmp_path / "profile") as browser,
    ):
        Variable("limit", client=client).set(1)
        browser.open(f"{url}#/variables")
        click(browser, "#variables button.name", "limit")
        click(browser, "dialog button", "Edit")
        browser.run("document.querySelector('textarea').value = '2'")
        cluster.kill(0)
        click(browser, "dialog button", "Save")
        click(browser, "dialog button", "Cancel")
        browser.until(f"{text_of('#object')}.includes('The write may still happen')")
        cluster.restart(0)
        browser.until(f"!{text_of('#object')}.includes('not confirmed yet')")
        has_failed = "Your change failed" in browser.run(text_of("#object"))
        assert Variable("limit", client=client).get() == (1 if has_failed else 2)


def test_web_ui_returns_to_the_first_page_and_explains_a_dead_letter_queue_found_by_search(
    cluster: LocalCluster, client: Client, tmp_path: Path
) -> None:
    jobs = Queue("paged", client=client, deliveries_max=1, dead_letter="paged-dead")

    def fail_all() -> None:
        while jobs.qsize():
            jobs.claim().nack()

    jobs.put_many(range(25))
    fail_all()
    with page_of(cluster) as url, Browser(tmp_path / "profile") as browser:
        browser.open(f"{url}#/search")
        for letter in "/paged":
            browser.press(letter, letter)
        click(browser, "#search button.name", "paged-dead")
        browser.until(f"{text_of('#queue .state-title')}.startsWith('Dead letters')")
        click(browser, "#queue .summary button.name", "paged")
        click(browser, "#queue .dead button", "Next")
        browser.until(f"{text_of('#queue .dead')}.includes('Page 2')")
        click(browser, "#queue button", "Requeue")
        click(browser, "#confirm button", "Requeue")
        browser.until(f"{text_of('#object')}.includes('25 items requeued')")
        fail_all()
        browser.until(f"{text_of('#queue .dead')}.includes('Page 1')")
        assert browser.run("document.querySelectorAll('#queue .dead li').length") == 20


def test_web_ui_shows_the_worst_blocked_groups_and_queues_and_counts_the_others(tmp_path: Path) -> None:
    with (
        LocalCluster(1) as cluster,
        Client(cluster.address, set_as_default=False) as client,
        page_of(cluster) as url,
        Browser(tmp_path / "profile") as browser,
    ):
        for count in range(1, 9):
            jobs = Queue(f"q{count}", client=client)
            for size in range(1, count + 1):
                jobs.put_many(range(1 + size), group=f"g{size}")
                jobs.claim().nack(delay="1h")
            jobs.put_many(range(100 * (9 - count)))  # the deepest queues are not the worst
        browser.open(url)
        browser.until(f"{text_of('#stalled')}.includes('and 3 more stalled or blocked queues')")
        notices = re.findall(r'Queue q(\d): Group "g(\d)".*and (\d) more', browser.run(text_of("#stalled")))
        assert notices == [(str(count), str(count), str(count - 1)) for count in range(8, 3, -1)]
        click(browser, "#stalled button", "Show how to unblock it")
        browser.until(f"{text_of('#queue')}.includes('is blocked by')")
        details = browser.run(text_of("#queue .summary"))
        assert re.findall(r'Group "g(\d)"', details) == list("87654")
        assert re.findall(r"and (\d) more blocked groups", details) == ["3", "3"]


def test_web_ui_suggests_a_command_that_sets_the_first_variable(raftcoord: Run, tmp_path: Path) -> None:
    with LocalCluster(1) as cluster, page_of(cluster) as url, Browser(tmp_path / "profile") as browser:
        browser.open(f"{url}#/variables")
        browser.until("document.querySelector('#variables .empty code')")
        command = browser.run(text_of("#variables .empty code")).replace("VALUE", "1")
        assert raftcoord(*shlex.split(command)[1:], address=cluster.address).code == 0
        browser.until(element_with_text("#variables button.name", "NAME"))


@pytest.mark.parametrize("advice", ["button", "command"])
def test_web_ui_advice_unblocks_a_group_whose_job_fails_at_once_and_is_safe_to_repeat(
    advice: str, raftcoord: Run, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    notice, deliveries = text_of("#queue .summary"), {}

    def handle(claim: Any) -> None:
        deliveries[claim.value] = claim.deliveries
        fail(claim)

    with LocalCluster(1) as cluster, contextlib.ExitStack() as stack:
        admin = Admin(cluster.address, secret=cluster.secret)
        monkeypatch.setenv("RAFTCOORD_TOKEN", admin.add_token("ops", write=["shop/"]))
        admin.access("on")
        client = stack.enter_context(Client(cluster.address, set_as_default=False))
        hooks = Queue("shop/hooks", client=client, retry_delay=0, dead_letter="shop/dead")
        hooks.put_many(["poison", "second", "third"], group="-anna's")
        url = stack.enter_context(page_of(cluster))
        browser = stack.enter_context(Browser(tmp_path / "profile"))
        stack.enter_context(working(hooks, handle))
        browser.open(url)
        click(browser, "#stalled button", "Show how to unblock it")
        browser.until(f"{notice}.includes('blocked by \"poison\"')")
        command = browser.run(text_of("#queue .command code"))
        browser.run(f"void (window.skip = {element_with_text('#queue button', 'Skip')})")

        def follow() -> bool:
            """Follow the advice for the first item, and return whether that changed anything."""
            if advice == "command":
                return raftcoord(*shlex.split(command)[1:]).code == 0
            browser.run("document.querySelector('#object [role=status]').replaceChildren(); skip.click()")
            click(browser, "#confirm button", "Skip")
            browser.until("document.querySelector('#object [role=status] .notice')")
            return "Item skipped" in browser.run(text_of("#object [role=status]"))

        seen = browser.run(notice)
        browser.until(f"{notice} !== {json.dumps(seen)}")  # the item has been delivered again since
        assert follow()
        browser.until(f"{notice}.includes('blocked by \"second\"')")
        assert not follow()
        [dead] = hooks.dead_letters().items()
        assert (dead.value, dead.last_failure.cause) == ("poison", "skipped")
        assert (hooks.unfinished() >= 2, "third" in deliveries) == (True, False)
        assert not admin.last_refusals()
