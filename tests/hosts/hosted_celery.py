"""`hosted_shop.py` as a Celery task, with raftcoord as the broker and the result backend."""

import os

from celery import Celery

import raftcoord.celery  # noqa: F401
from tests.hosts import hosted_shop

app = Celery("shop", broker=f"raftcoord:///{os.environ['RAFTCOORD_NAMESPACE']}", backend="raftcoord://")


@app.task(name="order")
def order():
    return hosted_shop.order()
