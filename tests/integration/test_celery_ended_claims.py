"""A Celery worker drops a task whose claim has ended, and reports a task that fails without running."""

import copy
from types import SimpleNamespace

import pytest
from celery import signals, states
from celery.worker import state
from celery.worker.request import Request

from raftcoord import Admin
from raftcoord.celery import main_loop, task_start
from tests.support.celery_apps import app_at
from tests.support.waiting import eventually

pytestmark = pytest.mark.slow

WORKER = SimpleNamespace(pool=SimpleNamespace(is_green=False))


@pytest.mark.parametrize("is_redelivered", [False, True])
def test_task_of_an_ended_claim_does_not_reach_the_pool(cluster, is_redelivered):
    with app_at(cluster.address) as shop, shop.connection_for_read() as connection:
        add, started = shop.tasks["add"], []
        for _ in range(2):
            add.delay(1, 2)
        queue = connection.SimpleQueue(shop.amqp.queues["celery"])
        held, ended = (Request(queue.get(timeout=60), app=shop, task=add) for _ in range(2))
        task_start._pass_to_pool(lambda _, request: started.append(request), WORKER, held)

        Admin(cluster.address).end_session(connection.transport.raftcoord.session_id)
        assert eventually(lambda: connection.transport._is_session_lost)
        redelivery = copy.copy(ended) if is_redelivered else None
        for request in filter(None, [ended, redelivery]):
            state.task_reserved(request)
        task_start._pass_to_pool(lambda _, request: started.append(request), WORKER, ended)

        assert started == [held]
        assert state.requests.pop(ended.id, None) is redelivery  # `revoke` and `inspect` look there
        state.reserved_requests.discard(redelivery or ended)


def test_thread_pool_drops_a_buffered_task_that_its_closed_channel_has_requeued(cluster):
    with app_at(cluster.address) as shop, shop.connection_for_read() as connection:
        add, started = shop.tasks["add"], []
        add.delay(1, 2)
        message = connection.SimpleQueue(shop.amqp.queues["celery"]).get(timeout=60)
        arguments = (None, (), {}, None, Request(message, app=shop, task=add).on_accepted)
        task_start._apply_in_thread(lambda *_: started.append("held"), *arguments)

        message.channel.close()  # as a worker does when it reconnects after a lost session
        task_start._apply_in_thread(lambda *_: started.append("requeued"), *arguments)
        assert started == ["held"]


def test_failure_signal_of_a_task_that_never_ran_sees_its_stored_state(cluster):
    def on_failure(task_id, **_):
        seen.append(shop.AsyncResult(task_id).state)

    with app_at(cluster.address) as shop, shop.connection_for_read() as connection:
        add, seen = shop.tasks["add"], []
        add.delay(1, 2)
        message = connection.SimpleQueue(shop.amqp.queues["celery"]).get(timeout=60)
        signals.task_failure.connect(on_failure)
        try:
            main_loop.fail_without_running(Request(message, app=shop, task=add), KeyError())
            assert eventually(lambda: seen)
            assert seen == [states.FAILURE]
        finally:
            signals.task_failure.disconnect(on_failure)
