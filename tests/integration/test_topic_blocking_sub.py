"""The blocking `Sub` takes prefetched messages in the calling thread, with the guarantees of any call."""

import contextlib
import gc
import itertools
import sys
import time
import uuid
from concurrent.futures import ThreadPoolExecutor
from dataclasses import dataclass
from datetime import datetime
from decimal import Decimal
from zoneinfo import ZoneInfo

import pytest

from raftcoord import CallTimeout, Lock, Pub, Sub
from raftcoord.client.timeouts import CANCEL_GRACE_S
from tests.support import interrupting
from tests.support.interrupting import everywhere
from tests.support.scripts import run_script


@pytest.fixture
def pub(client):
    return Pub(uuid.uuid4().hex, client)


@pytest.fixture
def no_gc():
    """Python ignores an interrupt that strikes a finalizer, which a collection could run anywhere."""
    gc.disable()
    yield
    gc.enable()


def drain(sub):
    seen = []
    with contextlib.suppress(CallTimeout):
        while True:
            seen.append(sub.get(timeout=0))
    return seen


def test_only_a_fetch_changes_threads(client, pub, monkeypatch):
    offsets, sub = pub.put_many(range(250)), Sub(pub.name, "start", client)
    calls, run = [], client.run
    monkeypatch.setattr(client, "run", lambda call: calls.append(run(call)))
    assert [(next(sub), sub.offset - 1) for _ in offsets] == list(enumerate(offsets))
    assert len(calls) == 3


def test_threads_receive_and_validate_each_message_once(client, pub):
    validated = []

    @dataclass
    class Upload:
        id: int

        def __post_init__(self):
            validated.append(self.id)

    def trace(*_):  # as under a debugger, threads can switch between any two lines
        return trace

    def consume(_):
        sys.settrace(trace)
        return [upload.id for upload in drain(sub)]

    pub.put_many({"id": number} for number in range(2000))
    sub, interval = Sub(pub.name, "start", client, type=Upload), sys.getswitchinterval()
    sys.setswitchinterval(1e-5)
    try:
        with ThreadPoolExecutor(4) as threads:
            shares = list(threads.map(consume, range(4)))
    finally:
        sys.setswitchinterval(interval)
    assert all(share == sorted(share) for share in shares)
    assert sorted(itertools.chain(*shares)) == sorted(validated) == list(range(2000))


@pytest.mark.usefixtures("no_gc")
@pytest.mark.parametrize("kind", [None, list[int]])
def test_interrupted_get_of_prefetched_message_consumes_nothing(client, pub, kind):
    offsets, sub = pub.put_many([[0], [1], [2]]), Sub(pub.name, "start", client, type=kind)
    seen = [sub.get()]
    assert {sub.offset for _ in everywhere(lambda: sub.get(timeout=60))} == {offsets[1]}
    assert seen + drain(sub) == [[0], [2]]  # the last attempt was not interrupted


@pytest.mark.usefixtures("no_gc")
@pytest.mark.parametrize("error", [RuntimeError, ValueError, IndexError, KeyError, TimeoutError])
def test_exception_of_signal_handler_is_not_taken_for_an_invalid_message(client, pub, error, monkeypatch):
    def get():
        try:
            raise LookupError("the caller is handling another exception")
        except LookupError:
            sub.get(timeout=0)

    monkeypatch.setattr(interrupting, "Interrupt", type("Interrupt", (error,), {}))
    message = {
        "at": datetime(2027, 1, 1, tzinfo=ZoneInfo("Europe/Berlin")),
        "ids": (uuid.uuid4(), Decimal(1)),
    }
    offsets, sub = pub.put_many([message] * 2), Sub(pub.name, "start", client, skip_invalid=True)
    assert sub.get() == message
    assert {(bool(where), sub.offset) for where in everywhere(get, "Sub._take")} == {(True, offsets[1])}


def test_thread_that_loses_a_message_to_another_reports_no_outage(client, pub, monkeypatch):
    def fill_and_lose(fill):
        monkeypatch.undo()
        client.run(fill)
        assert sub.get() == "only"
        time.sleep(CANCEL_GRACE_S + 0.01)  # the winner holds the GIL, or blocks gevent's hub

    sub = Sub(pub.name, pub.put("only"), client)
    monkeypatch.setattr(client, "run", fill_and_lose)
    with pytest.raises(CallTimeout, match="no new message"):
        sub.get(timeout=0.01)


def test_skipping_invalid_messages_ends_at_the_timeout(client, pub):
    pub.put_many([1, *["invalid"] * 98, 2])
    sub = Sub(pub.name, "start", client, type=int, skip_invalid=True)
    assert sub.get() == 1
    with pytest.raises(CallTimeout) as raised:
        sub.get(timeout=1e-9)
    assert type(raised.value) is CallTimeout
    assert sub.get(timeout=0) == 2


@pytest.mark.slow
def test_daemon_thread_ends_at_exit_despite_a_backlog_and_frees_its_lock(cluster, client, pub):
    pub.put_many(range(5000))
    script = f"""
        import raftcoord, threading, time

        def consume():
            with raftcoord.Lock({pub.name!r}):
                for _ in raftcoord.Sub({pub.name!r}, "start", prefetch=5000):
                    started.set()
                    time.sleep(0.01)

        client, started = raftcoord.Client({cluster.address!r}, session_ttl="10m"), threading.Event()
        threading.Thread(target=consume, daemon=True).start()
        started.wait()
        """
    run_script(script)
    with Lock(pub.name, client).hold(timeout=30) as lock:
        assert lock.locked()
