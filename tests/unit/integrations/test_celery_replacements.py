"""The functions that we replace in Celery keep the behaviour of the originals."""

import functools
from types import SimpleNamespace
from unittest.mock import MagicMock, Mock

import gevent
import pytest
from celery import Celery, signals, states
from celery.app import utils
from celery.concurrency.gevent import apply_timeout
from celery.utils.threads import LocalStack
from kombu.exceptions import DecodeError

from raftcoord import ValueTooLarge
from raftcoord.celery import main_loop, time_limits, worker
from raftcoord.celery.backend import Backend
from raftcoord.celery.background import to_revoke


@pytest.fixture
def _run_jobs_at_once(monkeypatch):
    monkeypatch.setattr(main_loop, "run_for_task", lambda app, backend, task_id, job: job())


@pytest.mark.parametrize(
    "url",
    [
        "sentinel://:s3cr3t@a.invalid:1/0;sentinel://:s3cr3t@b.invalid:1/0",
        "sentinel://:s3cr3t@a.invalid:1;b.invalid:1/0",
        "cache+memcached://user:s3cr3t@a.invalid:1;b.invalid:1/",
        "azureblockblob://AccountName=shop;AccountKey=s3cr3t",
        "redis://:s3cr3t@a.invalid;raftcoord://s3cr3t@b.invalid",
        "raftcoord://s3cr3t@a.invalid;redis://:s3cr3t@b.invalid",
    ],
)
def test_report_masks_the_passwords_of_every_backend(url):
    report = Celery(broker="memory://", backend=url, set_as_current=False).bugreport()
    assert url.partition("//")[0] in report
    assert "s3cr3t" not in report


@pytest.mark.parametrize("url", [None, "disabled", "rpc://", "redis://:s3cr3t@a.invalid/0", Backend])
def test_other_urls_are_masked_exactly_as_celery_does(url):
    assert utils.sanitize_url(url) == utils.sanitize_url.__wrapped__(url)


def test_mingle_without_revoked_ids_ignores_its_own_reply(monkeypatch):
    monkeypatch.setattr(worker, "_send_hello", Mock(side_effect=ValueTooLarge("too large")))
    consumer = Mock(hostname="own")
    consumer.app.control.inspect().hello.return_value = {"own": {}, "other": {}}
    assert worker._send_hello_that_fits(None, consumer) == {"other": {}}


@pytest.mark.usefixtures("_run_jobs_at_once")
def test_revoke_continues_after_a_state_that_cannot_be_read(caplog):
    backend = Mock(**{"get_state.side_effect": [DecodeError("corrupt"), states.PENDING]})
    main_loop._revoke(lambda _: to_revoke.get().extend([(backend, "a"), (backend, "b")]), Mock())
    backend.mark_as_revoked.assert_called_once_with("b", reason="revoked")
    assert "Failed to mark task a as revoked" in caplog.text


def test_lost_task_whose_result_cannot_be_read_has_not_succeeded():
    backend = Mock(Backend, **{"get_task_meta.side_effect": DecodeError("corrupt")})
    assert main_loop._check_lost_task(Mock(), Mock(ignore_result=False, **{"task.backend": backend})) is False


def test_on_failure_takes_its_argument_by_celerys_name():
    original, request, info = Mock(), Mock(), SimpleNamespace(exception=ValueError())
    main_loop._on_failure(original, request, exc_info=info, return_ok=True)
    original.assert_called_once_with(request, info, return_ok=True)


@pytest.mark.usefixtures("_run_jobs_at_once")
def test_failure_signal_of_an_exhausted_task_sees_its_request():
    request, seen = MagicMock(**{"task.request_stack": LocalStack()}), []

    def on_failure(sender, **_):
        seen.append(sender.request_stack.top)

    signals.task_failure.connect(on_failure)
    try:
        main_loop.fail_without_running(request, ValueError())
    finally:
        signals.task_failure.disconnect(on_failure)
    assert (seen, request.task.request_stack.top) == ([request._context], None)


def test_gevent_timeout_of_the_task_itself_counts_as_a_time_limit():
    def task():
        raise gevent.Timeout

    limited = functools.partial(
        time_limits._apply_with_limit, time_limits._gevent_limit(gevent.Timeout), apply_timeout
    )
    on_result, on_timeout = Mock(), Mock()
    arguments = task, (), {}, on_result, None, int
    gevent.spawn(limited, *arguments, timeout=60, timeout_callback=on_timeout).get()
    on_timeout.assert_called_once_with(False, 60)
    on_result.assert_not_called()
