"""Revoking a delayed task while no worker runs."""

import pytest
from celery import Celery, signals

from raftcoord import Queue
from raftcoord.celery.routing import QUEUES
from tests.support.celery_apps import app_at

pytestmark = pytest.mark.slow


@pytest.mark.parametrize(
    ("backend", "has_handler", "left"),
    [("raftcoord://", False, 0), ("raftcoord://", True, 1), ("rpc://", False, 1)],
)
def test_task_stays_queued_if_only_a_worker_can_report_it(cluster, request, backend, has_handler, left):
    def on_revoked(**_):
        pass

    if has_handler:
        signals.task_revoked.connect(on_revoked, weak=False)
        request.addfinalizer(lambda: signals.task_revoked.disconnect(on_revoked))
    with app_at(cluster.address) as shop:
        with Celery(broker=shop.conf.broker_url, backend=backend, set_as_current=False) as caller:
            caller.control.revoke(shop.tasks["add"].apply_async((1, 2), countdown=3600).id)
        assert Queue(f"{QUEUES}celery", client=shop.backend.client).unfinished() == left
