"""The web UI (`raftcoord ui`) in a real browser."""

import contextlib
import json
import os
import subprocess
import sys
import threading
import time
from pathlib import Path

import pytest

from raftcoord import Admin, Client, Lock, LockLost, Pub, Queue, RaftcoordError, Schedule, Sub, Variable
from raftcoord.local.local_cluster import LocalCluster
from tests.integration.browser import CHROMIUM, Browser
from tests.integration.console_page import click, element_with_text, page_of, show_view, text_of
from tests.integration.processes import Run
from tests.support.origins import located

pytestmark = [pytest.mark.slow, pytest.mark.skipif(CHROMIUM is None, reason="Chromium is not installed")]


def test_web_ui_is_keyboard_operable_and_escapes_user_data(
    cluster: LocalCluster, client: Client, tmp_path: Path
) -> None:
    hostile = "<img src=x onerror=document.title='owned'>"
    lock, jobs = (
        Lock(hostile, client=client),
        Queue("ui jobs", client=client, deliveries_max=1, dead_letter="dead"),
    )
    lock.acquire()
    jobs.put_many(["a", "b"], headers={"from": "web"})
    for _ in range(2):
        with contextlib.suppress(RuntimeError), jobs.claim(timeout=60):
            raise RuntimeError
    limits = Variable("ui limits", client=client)
    limits.set({"cpu": 4, "large": 2**60 + 1})
    sub = Sub("ui news", client=client)
    pub = Pub("ui news", client=client)
    pub.put(1)
    assert sub.get(timeout=60) == 1
    pub.put_many([2, 3])
    with page_of(cluster) as url, Browser(tmp_path / "profile") as browser:
        browser.open(url)
        # Lock names are rendered as text, never as HTML.
        show_view(browser, "Locks")
        browser.until(f"document.querySelector('#locks').innerText.includes({json.dumps(hostile)})")
        assert browser.run("document.querySelectorAll('main img').length") == 0
        # Requeue the dead letters.
        show_view(browser, "Queues")
        for selector in (
            "#queues [aria-label='2 dead letters of ui jobs']",
            "#queue [data-focus^=Requeue]",
            "#confirm[open] .primary",
        ):
            browser.until(f"document.querySelector({json.dumps(selector)})")
            assert jobs.qsize() == 0
            browser.run(f"document.querySelector({json.dumps(selector)}).focus()")
            browser.press("Enter", "\r")
        browser.until(f"{text_of('#object')}.includes('2 items requeued')")
        browser.until(f"{text_of('#queue')}.includes('No dead letters')")
        browser.press("Escape")
        assert jobs.qsize() == 2
        with jobs.claim() as claim:
            assert claim.headers == {"from": "web"}
        show_view(browser, "Topics")
        browser.until("document.querySelector('#topics').innerText.includes('tester')")
        assert "(lag " in browser.run("document.querySelector('#topics').innerText")
        # Start a search with "/", then open and edit a variable.
        show_view(browser, "Overview")
        browser.press("/", "/")
        for letter in "ui l":
            browser.press(letter, letter)
        browser.until("document.querySelectorAll('#search tbody tr').length === 1")
        browser.run("document.querySelector('#search tbody button').click()")
        browser.until("document.querySelector('dialog[open] pre')")
        assert str(2**60 + 1) in browser.run("document.querySelector('dialog pre').innerText")
        click(browser, "dialog button", "Edit")
        browser.run("document.querySelector('textarea').value = '{\"cpu\": 5}'")
        limits.set("newer")
        click(browser, "dialog button", "Save")
        browser.until("document.querySelector('dialog [role=alert]').innerText.includes('another client')")
        assert limits.get() == "newer"
        click(browser, "dialog button", "Cancel")
        browser.until("document.querySelector('dialog pre')?.innerText === '\"newer\"'")
        click(browser, "dialog button", "Edit")
        browser.run("document.querySelector('textarea').value = '{\"cpu\": 5}'")
        click(browser, "dialog button", "Save")
        browser.until("document.querySelector('dialog pre')?.innerText.includes('5')")
        assert limits.get() == {"cpu": 5}
        browser.press("Escape")
        browser.until("!document.querySelector('dialog[open]')")
        # The page fits a narrow screen, and no user data was executed as a script.
        browser(
            "Emulation.setDeviceMetricsOverride", width=360, height=800, deviceScaleFactor=1, mobile=False
        )
        assert browser.run("document.documentElement.scrollWidth") == 360
        assert browser.run("document.title") == "raftcoord"
    lock.release()


def labels_of(selector: str) -> str:
    """Return a JavaScript expression for the accessible labels of the sparklines in an element."""
    found = f"[...document.querySelectorAll({json.dumps(selector + ' [role=img]')})]"
    return f"{found}.map((one) => one.getAttribute('aria-label')).join('; ')"


def test_web_ui_live_updates_search_results_and_open_dialog(
    cluster: LocalCluster, client: Client, tmp_path: Path
) -> None:
    for number in range(50):
        Variable(f"live/{number:02}", client=client).set(number)
    shown = Variable("live/00", client=client)
    with page_of(cluster) as url, Browser(tmp_path / "profile") as browser:
        browser.open(url)
        show_view(browser, "Search")
        browser.run("document.querySelector('#begin').focus()")
        for letter in "live/":
            browser.press(letter, letter)
        browser.press("Enter", "\r")
        browser.until(f"{text_of('#search')}.includes('live/19')")
        assert "live/20" not in browser.run(text_of("#search"))  # only the visible page is fetched
        browser.run("[...document.querySelectorAll('#search button')].at(-1).click()")
        browser.until(f"{text_of('#search')}.includes('live/39')")
        assert "live/19" not in browser.run(text_of("#search"))
        Variable("live/205", client=client).set("new")
        browser.until(f"{text_of('#search')}.includes('live/205')")
        browser.run("[...document.querySelectorAll('#search button')].at(-2).click()")
        browser.until(f"{text_of('#search')}.includes('live/00')")
        browser.run("document.querySelector('#search tbody button').click()")
        browser.until("document.querySelector('dialog[open] pre')?.innerText === '0'")
        shown.set("a")
        browser.until("document.querySelector('dialog pre')?.innerText === '\"a\"'")
        # A concurrent change shows a warning and keeps the user's draft.
        browser.run("document.querySelector('dialog .actions button').click()")
        browser.run("document.querySelector('textarea').value = '17'")
        shown.set("b")
        browser.until("document.querySelector('dialog [role=alert]').innerText.includes('another client')")
        assert browser.run("document.querySelector('textarea').value") == "17"
        browser.press("Escape")
        browser.until("!document.querySelector('dialog[open]')")


def test_web_ui_lists_queue_items_and_dead_letters(
    cluster: LocalCluster, client: Client, tmp_path: Path, request: pytest.FixtureRequest
) -> None:
    hostile = "<img src=x onerror=document.title='owned'>"
    failing = Queue("items", client=client, deliveries_max=1, dead_letter="items that failed")
    failing.put(hostile)
    with contextlib.suppress(RuntimeError), failing.claim(timeout=60):
        raise RuntimeError(hostile)
    failing.put_many([f"photo {number}" for number in range(30)], headers={"from": "web"})
    with page_of(cluster) as url, Browser(tmp_path / "profile") as browser:
        browser.open(url)
        show_view(browser, "Queues")
        click(browser, "#queues button.name", "items")
        browser.until(f"{text_of('dialog .dead')}.includes({json.dumps(hostile)})")
        failure = browser.run(text_of("dialog .dead .last-failure"))
        assert f"RuntimeError: {hostile}" in failure
        assert "ago on tester" in failure
        click(browser, "dialog .dead summary", "Details")
        browser.until(f"{text_of('dialog .dead')}.includes('in {request.node.name}')")
        browser.until(f"{text_of('dialog .items')}.includes('photo 19')")
        shown = browser.run(text_of("dialog .items"))
        assert '{"from": "web"}' in shown
        assert "photo 20" not in shown
        click(browser, "dialog .items button", "Next")
        browser.until(f"{text_of('dialog .items')}.includes('photo 29')")
        assert failing.qsize() == 30
        failing.put("photo 30")  # appears without a reload
        browser.until(f"{text_of('dialog .items')}.includes('photo 30')")
        browser.press("Escape")
        browser.until("!document.querySelector('dialog[open]')")
        click(browser, "#queues button.name", "items that failed")
        browser.until(f"{text_of('dialog .items')}.includes({json.dumps(hostile)})")
        assert browser.run("document.title") == "raftcoord"


def test_web_ui_shows_a_queue_as_failing_until_a_job_succeeds(
    cluster: LocalCluster, client: Client, tmp_path: Path
) -> None:
    jobs = Queue("doomed", client=client, deliveries_max=1, dead_letter=False)
    with page_of(cluster) as url, Browser(tmp_path / "profile") as browser:
        browser.open(url)
        show_view(browser, "Queues")
        jobs.put_many(range(5))
        for _ in range(5):
            jobs.claim().nack()
        browser.until(rf"/doomed\s+Failing/.test({text_of('#queues')})")
        jobs.put_many(range(2))
        jobs.claim().ack()
        with jobs.claim():
            browser.until(rf"/doomed\s+Keeping up/.test({text_of('#queues')})")


def test_web_ui_sparklines_show_history_with_gap_for_outage(tmp_path: Path) -> None:
    with (
        LocalCluster(1) as cluster,
        page_of(cluster) as url,
        Client(cluster.address, set_as_default=False) as client,
        Browser(tmp_path / "profile") as browser,
    ):
        jobs = Queue("jobs", client=client)
        jobs.put_many(range(7))
        browser.open(url)
        show_view(browser, "Queues")
        browser.until(f"{labels_of('#queues')}.includes('Items in jobs in the last 1 min: 7, now 7')")
        jobs.put_many(range(5))
        browser.until(f"{labels_of('#queues')}.includes('7 to 12, now 12')")
        assert "No consumers" in browser.run(text_of("#queues"))
        show_view(browser, "Overview")
        # A write counts only after the page's first sample.
        browser.until(f"/writes\\/s. in the last 1 min: [0-9]/.test({labels_of('#health')})")
        jobs.put_many(range(5))
        browser.until(f"/writes\\/s. in the last 1 min: 0 to [0-9.]*[1-9]/.test({labels_of('#health')})")
        browser.until(f"/latency .mean. in the last 1 min: [0-9]/.test({labels_of('#health')})")
        assert "Waiting calls in the last 1 min: 0, now 0" in browser.run(labels_of("#health"))
        show_view(browser, "Queues")
        pieces = "document.querySelector('#queues path').getAttribute('d').split('M').length - 1"
        assert browser.run(pieces) == 1
        cluster.kill(0)
        browser.until(f"{text_of('#verdict')} === 'Unavailable'")
        assert "0 of 1 replica is reachable" in browser.run(text_of("#health"))
        cluster.restart(0)
        browser.until(f"{pieces} === 2")


def test_web_ui_omits_systemd_advice_for_local_cluster(tmp_path: Path) -> None:
    with (
        LocalCluster() as cluster,
        page_of(cluster) as url,
        Browser(tmp_path / "profile") as browser,
    ):
        for _ in range(2):
            cluster.kill(cluster.leader())
        browser.open(url)
        browser.until(f"{text_of('#health')}.includes('1 of 3 replicas is reachable')")
        browser.until(f"{text_of('#health')}.includes('raftcoord up restarts it automatically')")
        assert "systemctl" not in browser.run("document.body.innerText")


def test_web_ui_warns_of_permissive_auth_mode_and_shows_command(raftcoord: Run, tmp_path: Path) -> None:
    plain = {name: value for name, value in os.environ.items() if not name.startswith("RAFTCOORD_")}
    (tmp_path / "raftcoord").write_text(f'#!/bin/sh\nexec {sys.executable} -m raftcoord.cli "$@"\n')
    (tmp_path / "raftcoord").chmod(0o755)
    with LocalCluster(1) as cluster:
        admin = Admin(cluster.address, secret=cluster.secret)
        token = admin.add_token("ops", admin=True)
        admin.access("observe")
        for command in ("status", "top"):
            assert "Authentication is permissive" in raftcoord(command, address=cluster.address).out
        with page_of(cluster) as url, Browser(tmp_path / "profile") as browser:
            browser.open(url)
            browser.until(f"{text_of('#health')}.includes('Authentication is permissive')")
            command = browser.run(text_of("#health code"))
            environment = {**plain, "PATH": f"{tmp_path}:{plain['PATH']}", "RAFTCOORD_TOKEN": token}
            typed = subprocess.run(["bash", "-c", command], env=environment, capture_output=True, text=True)
            assert "because clients would be denied" in typed.stderr, command  # the UI itself has no token
            admin.access("on")
            browser.until(f"{text_of('#health')}.includes('Access denied')")
            assert "queues" not in browser.run(text_of("body")).lower()


def test_web_ui_fits_phone_screen_with_long_lists(
    cluster: LocalCluster, client: Client, tmp_path: Path
) -> None:
    for number in range(50):
        Variable(f"phone/{number:02}", client=client).set(number)
    with (
        Lock("phone", client=client),
        page_of(cluster) as url,
        Browser(tmp_path / "profile", width=390, height=800) as browser,
    ):
        browser.open(url)
        for title, text in (
            ("Variables", "phone/"),
            ("Search", "Next"),
            ("Clients", "tester"),
            ("Load", "phone/"),
            ("Locks", "tester"),
        ):
            show_view(browser, title)
            browser.until(f"{text_of('main')}.includes({json.dumps(text)})")
            assert browser.run("document.documentElement.scrollWidth") == 390
            assert browser.run(f"document.querySelector('#{title.lower()}').offsetTop") < 800 / 3


def test_web_ui_truncates_the_middle_of_a_long_name_and_shows_it_on_hover(
    cluster: LocalCluster, tmp_path: Path
) -> None:
    name = "a long client name " * 6 + "end"
    cell = "document.querySelector('#locks td[data-title=Holder] .written')"
    with (
        Client(cluster.address, name=name, set_as_default=False) as holder,
        Lock("long/" + "name/" * 30, client=holder),
        page_of(cluster) as url,
        Browser(tmp_path / "profile") as browser,
    ):
        browser.open(f"{url}#/locks")
        browser.until(f"{cell}?.title === {json.dumps(located(name))}")
        start = f"{cell}.querySelector('.start')"
        assert browser.run(f"{start}.scrollWidth > {start}.clientWidth")
        assert browser.run(f"{cell}.scrollWidth <= {cell}.clientWidth")  # so the end is visible
        assert browser.run(f"{cell}.closest('tr').offsetHeight < 3 * {cell}.offsetHeight")
        browser.run("document.querySelector('#locks tbody button').click()")
        browser.until(f"{text_of('dialog')}.includes({json.dumps(name)})")


def test_web_ui_tracks_schedule_changes_until_removal(
    cluster: LocalCluster, client: Client, tmp_path: Path
) -> None:
    schedule = Schedule("<b>nightly", Queue("nights", client=client), every="1d", client=client)
    schedule.start()
    with page_of(cluster) as url, Browser(tmp_path / "profile") as browser:
        browser.open(url)
        show_view(browser, "Schedules")
        browser.until(f"{text_of('#schedules')}.includes('every 1d')")
        browser.run("document.querySelector('#schedules tbody button').click()")
        browser.until(f'{text_of("dialog")}.includes("raftcoord --address")')
        assert "schedule rm '<b>nightly'" in browser.run(text_of("dialog"))
        Schedule("<b>nightly", "nights", every="2h", client=client).start()
        browser.until(f"{text_of('dialog')}.includes('every 2h')")
        assert schedule.stop()
        browser.until(f"{text_of('dialog')}.includes('no longer exists')")
        browser.until(f"{text_of('#schedules')}.includes('No schedules')")


def test_web_ui_sorts_filters_and_purges_queues_after_confirmation(
    cluster: LocalCluster, client: Client, tmp_path: Path
) -> None:
    short, long = (Queue(f"purge/{name}", client=client) for name in "ab")
    short.put(1)
    long.put_many(range(3))
    names = "[...document.querySelectorAll('#queues td.name')].map((one) => one.innerText).join()"
    with page_of(cluster) as url, Browser(tmp_path / "profile") as browser:
        browser.open(f"{url}#/queues")
        for letter in "/urge":
            browser.press(letter, letter)
        browser.until(f"{names} === 'purge/b,purge/a'")
        click(browser, "#queues th button", "Name")
        assert browser.run(names) == "purge/a,purge/b"
        click(browser, "#queues button.name", "purge/b")
        click(browser, "#queue .items-title button", "Purge")
        click(browser, "#confirm button", "Cancel")
        assert long.qsize() == 3
        click(browser, "#queue .items-title button", "Purge")
        click(browser, "#confirm button", "Purge")
        browser.until(f"{text_of('#object')}.includes('3 items deleted')")
        assert (short.qsize(), long.qsize()) == (1, 0)


def test_web_ui_pauses_queue_and_takes_back_reschedules_and_cancels_item(
    cluster: LocalCluster, client: Client, tmp_path: Path
) -> None:
    jobs = Queue("controlled", client=client)
    jobs.put("hangs")
    with page_of(cluster) as url, Browser(tmp_path / "profile") as browser:

        def perform(label: str, outcome: str, delay: str | None = None) -> tuple[bool, int, int, int]:
            """Click and confirm a button. Return whether the queue is paused, and its item counts."""
            click(browser, "#queue button", label)
            browser.until("document.querySelector('#confirm').open")
            if delay is not None:
                browser.run(f"document.querySelector('#confirm input').value = {json.dumps(delay)}")
            click(browser, "#confirm button", label)
            browser.until(f"{text_of('#object [role=status]')}.includes({json.dumps(outcome)})")
            status = jobs.status()
            return status.is_paused, status.claimed, status.ready, status.delayed

        claim = jobs.claim(timeout=60)
        browser.open(f"{url}#/queues")
        click(browser, "#queues button.name", "controlled")
        browser.until(f"/hangs.*tester/s.test({text_of('#queue .claims')})")
        assert perform("Pause", "Queue paused") == (True, 1, 0, 0)
        browser.until(f"{text_of('#queue .state-title')}.includes('Paused')")
        assert perform("Take back", "Item taken back", delay="0s") == (True, 0, 1, 0)
        with pytest.raises(LockLost):
            claim.ack()
        assert perform("Reschedule", "Item rescheduled", delay="1h") == (True, 0, 0, 1)
        browser.until(f"/hangs.*due in/s.test({text_of('#queue .items')})")
        assert perform("Cancel item", "Item cancelled") == (True, 0, 0, 0)
        assert perform("Resume", "Queue resumed") == (False, 0, 0, 0)


def test_web_ui_leads_from_stall_banner_to_take_back_and_names_full_prefix(tmp_path: Path) -> None:
    with (
        LocalCluster(replicas=1) as cluster,
        Client(cluster.address, set_as_default=False) as client,
        page_of(cluster) as url,
        Browser(tmp_path / "profile") as browser,
    ):
        jobs = Queue("crawler/pages", client=client, deliveries_max=1, dead_letter="crawler/failed")
        jobs.put_many(["fails", "hangs", "waits"])
        jobs.claim(timeout=60).nack()
        with jobs.claim(timeout=60):
            Admin(cluster.address).set_quota("crawler/", 1)
            browser.open(url)
            browser.until(f"/over its quota.*'crawler.'/.test({text_of('#health .problems')})")
            while not jobs.status().is_stalled:  # takes a minute
                time.sleep(1)
            click(browser, "#stalled button", "Show the items")
            assert browser.run(text_of("#health .verdict")) == "Cluster healthy"
            for label in ("Take back", "Requeue"):  # separate requests load them
                browser.until(element_with_text("#queue button", label))
            main_actions = "[...document.querySelectorAll('#queue .primary')].map((one) => one.innerText)"
            assert browser.run(main_actions) == ["Take back"]


def test_web_ui_shows_a_deadlock_and_the_failure_behind_a_backlog_as_text(tmp_path: Path) -> None:
    hostile = "<img src=x onerror=document.title='owned'>"
    namespace = "dask/Scheduler-0f8fad5b-d9cb-469f-a165-70867728950e"

    with (
        LocalCluster(replicas=1) as cluster,
        Client(cluster.address, name=hostile, namespace=namespace, set_as_default=False) as one,
        Client(cluster.address, name="refunder", namespace=namespace, set_as_default=False) as two,
        page_of(cluster) as url,
        Browser(tmp_path / "profile") as browser,
    ):
        Lock("write-results-table", client=one).acquire()
        Lock(hostile, client=two).acquire()
        for lock in (Lock(hostile, client=one), Lock("write-results-table", client=two)):
            threading.Thread(target=acquire_until_closed, args=(lock,)).start()
        jobs = Queue("jobs", client=one, retry_delay="1h")
        jobs.put_many(range(20))
        for _ in range(5):
            jobs.claim().nack(reason=hostile)
        browser.open(f"{url}#/queues")
        browser.until(f"/Failing/.test({text_of('#queues')})")
        browser.run("document.querySelector('#queues tbody button').click()")
        browser.until("document.querySelector('#queue .notice .last-failure')")
        assert hostile in browser.run(text_of("#queue .notice"))
        browser.press("Escape")
        show_view(browser, "Locks")
        browser.until("document.querySelector('#locks .notice.bad')")  # takes 30 s
        title, *waits = browser.run(text_of("#locks .notice")).splitlines()
        assert (title.strip(), len(waits)) == ("Possible deadlock:", 2)
        assert all(hostile in wait and "refunder" in wait for wait in waits)
        name = "document.querySelector('#locks td.name [title*=write-results]')"
        assert browser.run(f"{name}.innerText").splitlines() == ["write-results-table", namespace]
        assert browser.run(f"{name}.scrollWidth <= {name}.clientWidth")
        browser.run("document.querySelector('#locks .notice button').click()")
        browser.until(f"{text_of('#object')}.includes('end-session {two.session_id} --dry-run')")
        assert browser.run("[document.title, document.querySelectorAll('main img, dialog img').length]") == [
            "raftcoord",
            0,
        ]


def test_web_ui_shows_failed_replica_after_failover(tmp_path: Path) -> None:
    with LocalCluster() as cluster, page_of(cluster) as url, Browser(tmp_path / "profile") as browser:
        browser.open(url)
        browser.until(f"{text_of('#verdict')} === 'Cluster healthy'")
        leader = cluster.leader()
        cluster.kill(leader)
        browser.until(f"{text_of('#verdict')} === 'Degraded'")
        browser.until(f"{text_of('#events')}.includes('became the leader')")
        assert f"replica-{leader} became unreachable" in browser.run(text_of("#events"))
        assert browser.run(text_of(".replicas [data-tone=bad] h3")) == f"replica-{leader}"
        assert browser.run("document.querySelector('.chart .marks').getAttribute('d')")


# The elements that leave the window, their card or their dialog. A table may scroll inside its card.
OVERFLOWING = """(() => {
  const scrolls = (one) => one.matches(".card, pre") && getComputedStyle(one).overflowX === "auto";
  const clips = (one) => scrolls(one) || getComputedStyle(one).textOverflow === "ellipsis";
  const found = document.documentElement.scrollWidth > innerWidth ? ["the page"] : [];
  for (const one of document.querySelectorAll(":is(main, header, dialog) *")) {
    if (!one.checkVisibility() || one.closest("svg")) continue;
    let box = one.parentElement;
    while (!clips(box) && !box.matches(".card, .notice, dialog, body")) box = box.parentElement;
    const [inner, outer] = [one, box].map((each) => each.getBoundingClientRect());
    if (!clips(box) && inner.right > outer.right + 1) found.push(one.outerHTML.slice(0, 100));
  }
  return found.slice(0, 3);
})()"""
POD = "celery@billing-worker-7d9f8b6c5d-x2k4p:17-2b44641a"


def assert_fits_every_width(browser: Browser, page: str) -> None:
    for width in (380, 545, 700, 832, 833, 900, 1056, 1057, 1200, 1280, 1440, 1920):  # with the breakpoints
        browser(
            "Emulation.setDeviceMetricsOverride", width=width, height=900, deviceScaleFactor=1, mobile=False
        )
        assert browser.run(OVERFLOWING) == [], (page, width)


def acquire_until_closed(lock: Lock) -> None:
    with contextlib.suppress(RaftcoordError):
        lock.acquire()


def test_web_ui_keeps_long_names_inside_their_cards_on_every_page(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    name = "billing_customer_48213_" * 5
    with LocalCluster(1) as cluster, contextlib.ExitStack() as stack:
        admin = Admin(cluster.address, secret=cluster.secret)
        monkeypatch.setenv("RAFTCOORD_TOKEN", admin.add_token(name[:60], admin=True, write=["*", f"{name}/"]))
        denied = admin.add_token("reader", read=[f"{name}/"])
        admin.access("on")
        with (
            Client(cluster.address, token=denied, set_as_default=False) as reader,
            pytest.raises(RaftcoordError),
        ):
            Variable(name, client=reader).set(1)
        clients = [
            stack.enter_context(
                Client(cluster.address, name=f"{POD}{n}", session_ttl="1m", set_as_default=False)
            )
            for n in range(3)
        ]
        first = clients[0]
        jobs = Queue(f"{name}/jobs", client=first, deliveries_max=1, dead_letter=f"{name}/dead")
        jobs.put_many([name] * 9, headers={name: name})
        jobs.claim().nack(reason=name)
        grouped = Queue(f"{name}/orders", client=first)
        for number in range(3):
            grouped.put_many([name] * 3, group=f"{name * 2}{number}")
        grouped.claim().nack(delay="1h", reason=name)
        for client in clients:
            stack.enter_context(Queue(jobs.name, client=client).claim())
        stack.enter_context(Lock(f"{name}/lock", client=first))
        for client in clients[1:]:
            threading.Thread(target=acquire_until_closed, args=(Lock(f"{name}/lock", client=client),)).start()
        subs = [Sub(f"{name}/news", client=client) for client in clients]
        Pub(f"{name}/news", client=first).put(1)
        assert [sub.get(timeout=60) for sub in subs] == [1, 1, 1]
        Variable(name, client=first).set(name, ephemeral=True)
        Schedule(f"{name}/nightly", f"{name}/nights", cron="0 6 * * *", client=first).start()
        url, browser = (
            stack.enter_context(page_of(cluster)),
            stack.enter_context(Browser(tmp_path / "profile")),
        )
        browser.open(url)
        browser.until("document.querySelectorAll('#contended .waiters li').length === 2")
        browser.until(f"{text_of('#stalled')}.includes('is blocked by')")
        titles = browser.run("[...document.querySelectorAll('header nav a')].map((one) => one.innerText)")
        assert len(titles) == 10
        for title in titles:
            show_view(browser, title)
            browser.until(f"{text_of('#' + title.lower())}.includes('48213')")
            assert_fits_every_width(browser, title)
            if browser.run(f"Boolean(document.querySelector('#{title.lower()} td button.name'))"):
                browser.run(f"document.querySelector('#{title.lower()} td button.name').click()")
                browser.until(f"{text_of('#object-title')}.includes('48213')")
                browser.until(
                    "document.querySelector('#queue').hidden || document.querySelector('.items li')"
                )
                assert_fits_every_width(browser, f"the details in {title}")
                click(browser, "#object button", "Close")
        show_view(browser, "Queues")
        click(browser, "#queues button.name", f"{name}/jobs")
        browser.until("document.querySelector('.claims li') && document.querySelector('.dead li')")
        assert_fits_every_width(browser, "a queue with claims and dead letters")
        click(browser, "#object button", "Close")
        browser.run(
            "document.querySelector('#queues .card').style.cssText = 'overflow: visible; width: 30rem'"
        )
        assert browser.run(OVERFLOWING), "the check must notice a table that leaves its card"


BUSY_HOLDER = """
import ctypes, sys, raftcoord
with raftcoord.Client(sys.argv[1], name="solver", pause_max="10m", session_ttl=20), raftcoord.Lock("model"):
    print(flush=True)
    ctypes.PyDLL(None).sleep(300)  # holds the GIL without using a core
"""


@pytest.mark.skipif(sys.platform != "linux", reason="only Linux has a keeper")
def test_web_ui_says_that_a_process_which_holds_the_gil_is_busy(tmp_path: Path) -> None:
    with (
        LocalCluster(1) as cluster,
        Client(cluster.address, set_as_default=False) as client,
        page_of(cluster) as url,
        Browser(tmp_path / "profile") as browser,
        subprocess.Popen(
            [sys.executable, "-c", BUSY_HOLDER, cluster.address], stdout=subprocess.PIPE
        ) as solver,
    ):
        try:
            assert solver.stdout is not None
            assert solver.stdout.readline()
            threading.Thread(target=acquire_until_closed, args=(Lock("model", client=client),)).start()
            browser.open(f"{url}#/locks")
            browser.until(
                rf"/solver@.+:\d+ .session \d+. has been busy for \d+ s/.test({text_of('#locks .stalls')})"
            )
            assert browser.run(text_of("#verdict")) == "Cluster healthy"
        finally:
            solver.kill()
