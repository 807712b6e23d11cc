"""Celery at its limits: a full store, large results, and a chord member that dies after its result."""

import contextlib
import os
import random
import signal
import threading
import uuid
from types import SimpleNamespace

import pytest
from celery import Celery, chain, chord, group, states
from celery.app.task import Context
from celery.exceptions import BackendStoreError, NotRegistered, TaskRevokedError
from kombu.exceptions import OperationalError

from raftcoord import Queue, StoreFull, Variable
from raftcoord.celery import quota
from raftcoord.celery.backend import Backend
from raftcoord.celery.messages import decode_message
from raftcoord.client.session.dispatcher import Dispatcher
from raftcoord.protocol.operation import TTL_MS_MAX
from tests.support.celery_apps import app_at, names_in, worker_of
from tests.support.full_store import full_store
from tests.support.waiting import eventually

pytestmark = pytest.mark.slow


WAIT_S = 60
MIB = 2**20
TEXT = random.Random(0).randbytes(MIB).hex()  # too large for one value even when compressed


def make_app(url):
    app = Celery("shop", broker=url, backend=url, set_as_current=False)
    app.conf.update(task_acks_late=True, task_reject_on_worker_lost=True)
    app.conf.worker_deduplicate_successful_tasks = True

    @app.task(name="same", bind=True, shared=False)
    def same(task, value, *, retries=0):
        if task.request.retries < retries:
            raise task.retry(countdown=0)
        return value

    @app.task(name="die_before_reporting", bind=True, shared=False)
    def die_before_reporting(task, *, with_worker):
        victim = -os.getpgid(0) if with_worker else os.getpid()
        Backend.on_chord_part_return = lambda *_: os.kill(victim, signal.SIGKILL)
        return "stored"

    return app


app = make_app(os.environ.get("BROKER", "memory://"))  # for the worker processes
app.conf.broker_transport_options = {"session_ttl": 3}


@contextlib.contextmanager
def shop_at(cluster):
    with app_at(cluster.address, make_app) as made:
        made.set_current()
        yield made


@pytest.fixture
def shop(cluster):
    with shop_at(cluster) as made:
        yield made


def worker_for(shop, log):
    return worker_of(shop, __name__, log, "-c1")


def test_new_celery_worker_finishes_accepted_tasks_in_full_store(small_cluster, tmp_path):
    with shop_at(small_cluster) as shop:
        same = shop.tasks["same"]
        expired = same.apply_async([0], expires=0.001)
        results = [
            same.delay(1, retries=1),
            chain(same.s(2), same.s())(),
            chain(same.s(3), group(same.s(), same.s()), same.s())(),
        ]
        with full_store(shop.backend.client), worker_for(shop, tmp_path / "log"):
            for publish in (same.s(0), group(same.s(0), same.s(0)), chord([same.s(0)], same.s())):
                with pytest.raises(OperationalError) as raised:
                    publish.delay()
                assert isinstance(raised.value, StoreFull)
            assert [result.get(WAIT_S) for result in results] == [1, 2, [3, 3]]
            assert isinstance(expired.get(WAIT_S, propagate=False), TaskRevokedError)
            assert shop.control.ping(timeout=WAIT_S, limit=1)


def test_celery_worker_waits_for_space_when_quota_reserve_is_exhausted(small_cluster, tmp_path):
    log = tmp_path / "log"
    with shop_at(small_cluster) as shop, worker_for(shop, log) as worker:
        same, client = shop.tasks["same"], shop.backend.client
        assert same.delay(0).get(WAIT_S) == 0
        os.killpg(worker.process.pid, signal.SIGSTOP)
        result = chain(same.s(1, retries=1), same.s())()
        with full_store(client, is_overfull=True):
            os.killpg(worker.process.pid, signal.SIGCONT)
            assert eventually(lambda: "waiting_for_quota" in log.read_text() or "is full" in log.read_text())
        assert result.get(WAIT_S) == 1
        assert worker.process.poll() is None


def test_eager_celery_task_cannot_use_quota_reserve(small_cluster):
    request = Context(id="eager", called_directly=False, is_eager=True)
    with shop_at(small_cluster) as shop, full_store(shop.backend.client), pytest.raises(BackendStoreError):
        shop.backend.mark_as_failure("eager", KeyError(), request=request)


def test_celery_main_loop_waiting_for_quota_exits_at_shutdown(small_cluster, monkeypatch):
    monkeypatch.setattr("celery.worker.state.should_stop", 0)
    raised = []

    def main_loop(backend):
        quota.mark_main_loop()
        try:
            backend.mark_as_revoked("expired")
        except SystemExit as error:
            raised.append(error.code)

    with shop_at(small_cluster) as shop, full_store(shop.backend.client, is_overfull=True):
        thread = threading.Thread(target=main_loop, args=[shop.backend])
        thread.start()
        thread.join(WAIT_S)
    assert raised == [0]


@pytest.mark.parametrize("with_worker", [False, True])
def test_celery_chord_completes_if_member_dies_after_storing_result(shop, tmp_path, with_worker):
    member = shop.tasks["die_before_reporting"].s(with_worker=with_worker)
    result = chord([member], shop.tasks["same"].s())()
    with worker_for(shop, tmp_path / "log") as worker:
        if with_worker:
            worker.process.wait(WAIT_S)
            worker.start()
        assert result.get(WAIT_S) == ["stored"]


def as_read_by_0_3(shop, task_id):
    """Return a result without following its reference to chunks."""
    _, encoded = Variable(f"results/celery-task-meta-{task_id}", client=shop.backend.client).get()
    return shop.backend.meta_from_decoded(shop.backend.decode(encoded))


@pytest.mark.parametrize("serializer", ["json", "pickle", "msgpack"])
def test_large_celery_result_is_chunked_until_replaced_or_forgotten(cluster, serializer):
    with make_app(f"raftcoord://{cluster.address}/{uuid.uuid4().hex}") as shop:
        shop.conf.update(result_serializer=serializer, result_accept_content=[serializer])
        with contextlib.closing(shop.backend.client):
            shop.backend.store_result("1", TEXT, "PROGRESS")
            assert (shop.AsyncResult("1").info, as_read_by_0_3(shop, "1")["status"]) == (TEXT, "PROGRESS")
            shop.backend.mark_as_done("1", TEXT + "!")
            shop.backend.mark_as_done("1", TEXT + "?")
            assert shop.AsyncResult("1").get(WAIT_S) == TEXT + "!"
            assert "exceeds 1 MiB" in str(as_read_by_0_3(shop, "1")["result"])
            shop.AsyncResult("1").forget()
            assert names_in(shop, "") == []


def test_chunked_celery_results_accept_maximum_ttl(shop):
    backend = shop.backend
    backend.expires = TTL_MS_MAX / 1000
    backend.mark_as_done("1", TEXT)
    assert shop.AsyncResult("1").get(WAIT_S) == TEXT
    inner = shop.GroupResult("inner", [shop.AsyncResult(TEXT[start : start + 400]) for start in range(3000)])
    backend.apply_chord(("g", [inner]), None)  # saves the header and renews its TTL
    assert names_in(shop, "chunks/groups/g/")


def test_celery_stores_16_mib_result_and_replaces_oversized_failure(shop):
    shop.backend.mark_as_done("1", "x" * 16 * MIB)
    assert len(shop.AsyncResult("1").get(WAIT_S)) == 16 * MIB
    shop.backend.mark_as_failure("2", KeyError("x" * 17 * MIB))
    with pytest.raises(BackendStoreError, match="16 MiB"):
        shop.AsyncResult("2").get(WAIT_S)


@pytest.mark.parametrize(("argument_bytes", "is_kept"), [(2 * MIB, True), (17 * MIB, False)])
def test_large_celery_result_metadata_never_fails_task(shop, argument_bytes, is_kept):
    shop.conf.result_extended = True
    children = [shop.AsyncResult(str(number)) for number in range(3)]
    request = SimpleNamespace(args=["x" * argument_bytes], children=children)
    shop.backend.store_result("1", "sent", states.SUCCESS, request=request)
    result = shop.AsyncResult("1")
    assert result.get(WAIT_S) == as_read_by_0_3(shop, "1")["result"] == "sent"
    assert (result.args, result.children or []) == ((request.args, children) if is_kept else (None, []))


def test_celery_message_with_missing_chunks_fails_task(shop, tmp_path, monkeypatch):
    monkeypatch.setattr(quota, "is_in_worker", lambda: True)
    result, client = shop.tasks["same"].delay(TEXT), shop.backend.client
    (item,) = Queue("queues/celery", client=client).items()
    assert decode_message(item.value)["headers"]["id"] == result.id
    Variable(names_in(shop, "chunks/")[-1], client=client).delete()
    with worker_for(shop, tmp_path / "log"), pytest.raises(NotRegistered, match="exceeds 1 MiB"):
        result.get(WAIT_S)


def test_large_celery_group_is_chunked_until_replaced_or_deleted(shop):
    def save(task_id):
        shop.GroupResult("g", [shop.AsyncResult(task_id)]).save()

    def restored():
        return [member.id for member in shop.GroupResult.restore("g", backend=shop.backend)]

    for task_id in (TEXT, "small", "x" * 16 * MIB):
        save(task_id)
        assert restored() == [task_id]
        assert bool(names_in(shop, "chunks/")) == (task_id != "small")
    with pytest.raises(BackendStoreError, match="the limit is 16 MiB"):
        save("y" * 17 * MIB)
    assert restored() == [task_id]
    shop.backend.delete_group("g")
    assert names_in(shop, "") == []


def test_celery_chord_renews_ttl_of_header_chunks(shop, monkeypatch):
    monkeypatch.setattr("raftcoord.celery.backend.CHUNKS_EXTRA_TTL_S", 0)
    shop.backend.apply_chord(("g", [shop.GroupResult("inner", [shop.AsyncResult(TEXT)])]), None)
    assert names_in(shop, "chunks/")
    shop.backend.expires = 1  # shorter, to make the change observable
    request = SimpleNamespace(id="m0", group="g", group_index=0, chord=None)
    shop.backend.on_chord_part_return(request, states.SUCCESS, 0)
    assert eventually(lambda: names_in(shop, "") == [])


@pytest.fixture
def sent(monkeypatch):
    """The labels of this process's requests."""
    labels, request = [], Dispatcher.request
    monkeypatch.setattr(
        Dispatcher, "request", lambda self, one, *rest: labels.append(one.label) or request(self, one, *rest)
    )
    return labels


def end_member(shop, number):
    request = Context(id=f"m{number}", group="g", group_index=number, chord=shop.tasks["same"].s())
    shop.backend.mark_as_done(request.id, number, request)


def test_non_final_celery_chord_member_costs_one_write(shop, sent):
    end_member(shop, 0)
    sent.clear()
    end_member(shop, 1)  # while the chord is still being sent
    assert sorted(sent) == ["store_commit", "variable_get", "variable_get"]
    shop.backend.set_chord_size("g", 4)
    sent.clear()
    end_member(shop, 2)
    assert sorted(sent) == ["store_commit", "variable_get"]


def test_celery_results_are_batch_read_across_several_responses(shop, sent):
    expected = dict.fromkeys(map(str, range(1200)))
    for number in (*range(0, 24, 2), 1199):
        expected[str(number)] = f"{number}" + "x" * 900_000
        shop.backend.mark_as_done(str(number), expected[str(number)])
    sent.clear()
    results = [
        one and shop.backend.decode(one.encoded)["result"] for one in shop.backend.read_results(expected)
    ]
    assert results == list(expected.values())
    assert sent == ["store_find"] * 4


def test_celery_chord_counts_each_member_once_whatever_its_state(shop):
    shop.backend.set_chord_size("g", 3)
    shop.backend.mark_as_started("m1")
    shop.backend.mark_as_done("m2", 2)  # its first run died before reporting
    for number in (0, 1, 0, 1, 2, 2):
        end_member(shop, number)
    assert [shop.AsyncResult(f"m{number}").get(WAIT_S) for number in range(3)] == [0, 1, 2]
    (callback,) = Queue("queues/celery", client=shop.backend.client).items()
    assert decode_message(callback.value)["headers"]["argsrepr"] == "([0, 1, 2],)"


def test_celery_chord_get_polls_members_in_batch_without_watching_them(shop, sent, monkeypatch):
    result = chord([shop.tasks["same"].s(number) for number in range(20)], shop.tasks["same"].s())()
    reads, read = [], Backend._read
    monkeypatch.setattr(Backend, "_read", lambda *arguments: reads.append(0) or read(*arguments))
    members, checks = result.parent.results, []

    def fail_a_member(*_):
        checks.append(0)
        shop.backend.mark_as_done(members[0].id, 0)
        shop.backend.mark_as_failure(members[-1].id, KeyError())

    with pytest.raises(KeyError):
        result.get(WAIT_S, on_interval=fail_a_member)
    assert len(reads) == len(checks) + 3  # including the first read of the chord's own result
    assert sent.count("variable_watch") == 1
    assert result.parent.get(WAIT_S, propagate=False, on_interval=lambda *_: finish(shop, members))[0] == 0


def finish(shop, members):
    for member in members:
        shop.backend.mark_as_done(member.id, 1)
