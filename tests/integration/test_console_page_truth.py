"""In a real browser, the web UI keeps the user's place, admits gaps, and prints working commands."""

import contextlib
import json
import shlex
import subprocess
import sys
import threading
from collections.abc import Iterator
from pathlib import Path

import pytest

from raftcoord import Client, Lock, Pub, Queue, RaftcoordError, Schedule, Semaphore, Sub, Variable
from raftcoord.local.local_cluster import LocalCluster
from tests.integration.browser import CHROMIUM, Browser
from tests.integration.console_page import click, element_with_text, page_of, show_view, text_of, ui_process
from tests.support.company_ca import Company
from tests.support.gated_cluster import GatedCluster

pytestmark = [pytest.mark.slow, pytest.mark.skipif(CHROMIUM is None, reason="Chromium is not installed")]


@pytest.fixture(scope="module")
def url(cluster: LocalCluster) -> Iterator[str]:
    with page_of(cluster) as url:
        yield url


@pytest.fixture(scope="module")
def browser(tmp_path_factory: pytest.TempPathFactory) -> Iterator[Browser]:
    with Browser(tmp_path_factory.mktemp("profile")) as browser:
        yield browser


def until_text(browser: Browser, selector: str, pattern: str) -> None:
    browser.until(f"new RegExp({json.dumps(pattern)}).test({text_of(selector)})")


def open_object(browser: Browser, url: str, name: str) -> None:
    browser.open("about:blank")
    browser.open(f"{url}#/search?prefix={name}")
    click(browser, "#search button.name", name)


def test_web_ui_keeps_a_failing_jobs_details_open_and_can_skip_it(
    browser: Browser, url: str, client: Client
) -> None:
    jobs = Queue("lonely", client=client, retry_delay=0, dead_letter="lonely-dead")
    jobs.put("poison", group="anna")

    def fail(claim) -> None:
        with contextlib.suppress(ValueError), claim:
            raise ValueError("bad payload")

    fail(jobs.claim())
    open_object(browser, url, "lonely")
    click(browser, "#queue .items summary", "Details")
    for _ in range(2):
        claim = jobs.claim()
        browser.until("document.querySelector('#queue .claims details')?.open")
        fail(claim)
        browser.until("!document.querySelector('#queue .claims details')")
        browser.until("document.querySelector('#queue .items details')?.open")
    click(browser, "#queue .items button", "Skip")
    click(browser, "#confirm button", "Skip")
    until_text(browser, "#object", "Item skipped, and moved to lonely-dead")
    assert [item.value for item in jobs.dead_letters().items()] == ["poison"]


def test_web_ui_search_keeps_its_query_and_focus(browser: Browser, url: str, client: Client) -> None:
    Variable("kept/1", client=client).set(1)
    browser.open(url)
    for key in "/kept":
        browser.press(key, key)
    browser.run("window.isOld = true")
    browser("Page.reload")
    browser.until("!window.isOld && document.activeElement?.value === 'kept'")
    browser.until(element_with_text("#search button.name", "kept/1"))
    browser.run("document.querySelector('#search button.name').focus()")
    browser.press("Enter", "\r")
    until_text(browser, "#object", "Revision")
    Variable("kept/2", client=client).set(2)
    until_text(browser, "#search", "kept/2")  # the button that had the focus has been replaced
    browser.press("Escape")
    browser.until("document.activeElement.innerText === 'kept/1'")
    assert browser.run("document.querySelector('#begin').value") == "kept"


def test_web_ui_counts_a_partial_requeue_and_closes_a_confirmation_with_its_page(
    browser: Browser, url: str, client: Client
) -> None:
    jobs = Queue("small", client=client, maxsize=10, dead_letter="small-dead")
    jobs.put(0)
    jobs.get()
    Queue("small-dead", client=client).put_many(range(25))
    open_object(browser, url, "small")
    click(browser, "#queue button", "Requeue")
    click(browser, "#confirm button", "Requeue")
    until_text(browser, "#object", "Requeued 10 of 25, then: .*stayed full")
    click(browser, "#queue .dead-title button", "Purge")
    browser.until("document.querySelector('#confirm').open")
    browser.run("history.back()")
    browser.until("!document.querySelector('dialog[open]')")
    assert (jobs.qsize(), jobs.dead_letters().qsize()) == (10, 15)


def test_web_ui_names_all_holders_and_missing_workers(
    browser: Browser, url: str, cluster: LocalCluster, client: Client
) -> None:
    with contextlib.ExitStack() as stack:
        for number in range(12):
            holder = stack.enter_context(
                Client(cluster.address, name=f"h{number}", set_as_default=False, pause_max=0)
            )
            stack.enter_context(Semaphore(12, "crowded", client=holder))
        open_object(browser, url, "crowded")
        until_text(browser, "#object", r"h11[^]*Held for")
        assert "and 2 more" in browser.run(text_of("#search"))
    blocked = Queue("forsaken", client=client)
    blocked.put_many(range(2), group="anna")
    blocked.claim().nack(delay="1h")
    browser.open(f"{url}#/queues")
    until_text(browser, "#queues", r"forsaken\s+Blocked group, No consumers")

    def run(schedule: Schedule) -> None:
        with contextlib.suppress(RaftcoordError):
            schedule.run()

    show_view(browser, "Schedules")
    with Client(cluster.address, set_as_default=False) as runner:
        schedule = Schedule("orphan", every="1h", into=Queue("ticks", client=runner), client=runner)
        thread = threading.Thread(target=run, args=(schedule,))
        thread.start()
        until_text(browser, "#schedules", r"orphan\s+Scheduled")
    thread.join()
    until_text(browser, "#schedules", r"orphan\s+No worker")


def test_web_ui_topic_page_has_its_subscribers_or_says_that_none_is_known(
    browser: Browser, url: str, client: Client
) -> None:
    pub = Pub("bulletin", client=client)
    pub.put(0)
    open_object(browser, url, "bulletin")
    until_text(browser, "#object", r"None known yet[^]*After a failover")
    sub = Sub("bulletin", client=client)
    pub.put(1)
    sub.get(timeout=60)
    until_text(browser, "#object", r"tester.*\((lag|caught up)")


def test_web_ui_commands_work_against_a_cluster_with_tls_and_tokens(browser: Browser, tmp_path: Path) -> None:
    def shell(line: str) -> subprocess.CompletedProcess[str]:
        """Run a printed command in a shell that has no credentials of its own."""
        program = f'raftcoord() {{ {shlex.quote(sys.executable)} -m raftcoord.cli "$@"; }}'
        return subprocess.run(
            ["bash", "-c", f"{program}; {line}"], capture_output=True, text=True, check=False
        )

    def printed(selector: str, pattern: str) -> str:
        lines = f"[...document.querySelectorAll('{selector} .command code')].map((each) => each.textContent)"
        found = f"{lines}.find((line) => new RegExp({json.dumps(pattern)}).test(line))"
        browser.until(found)
        return browser.run(found)

    def follow(line: str) -> str:
        result = shell(line)
        assert result.returncode == 0, (line, result.stderr)
        return result.stdout

    company = Company(tmp_path)
    with GatedCluster(company, 1, is_gated=True) as cluster, contextlib.ExitStack() as stack:
        (token_file := tmp_path / "ops token").write_text(cluster.token)
        token_file.chmod(0o600)
        files = {
            "--token-file": token_file,
            "--client-cert": company.client_file,
            "--server-ca": company.root_file,
        }
        options = [str(word) for pair in files.items() for word in pair]
        _, url = stack.enter_context(ui_process(cluster, *options))
        token = cluster.admin.add_token("shop", write=["shop/"])
        client = stack.enter_context(
            Client(cluster.address, token=token, client_cert=company.client_file, set_as_default=False)
        )
        jobs = Queue("shop/jobs", client=client, dead_letter="shop/dead")
        jobs.put_many(["poison", "next"], group="anna's")
        jobs.claim().nack(delay="1h")
        open_object(browser, url, "shop/jobs")
        skip = printed("#queue", "queue skip")
        follow(printed("#queue", "queue reschedule"))
        assert jobs.status().ready == 1
        follow(skip)  # it was printed before the reschedule
        assert [item.value for item in jobs.dead_letters().items()] == ["poison"]

        Schedule("shop/nightly", every="1h", into=jobs, client=client).start()
        open_object(browser, url, "shop/nightly")
        follow(printed("#object", "schedule rm"))
        browser.until(f"!{text_of('#object')}.includes('To delete')")

        with pytest.raises(RaftcoordError):
            Variable("limit", client=client).set(1)
        browser.open(f"{url}#/access")
        follow(printed("#denials", "token grant shop"))
        Variable("limit", client=client).set(1)

        Lock("shop/ledger", client=client).acquire()
        open_object(browser, url, "shop/ledger")
        assert "lock shop/ledger" in follow(printed("#object", "--dry-run$"))
        follow(printed("#object", r"end-session \d+$"))
        until_text(browser, "#object", "no longer exists")
