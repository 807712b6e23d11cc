"""`hosted_shop.py` as a Celery task, with raftcoord as the broker and the result backend."""

import os

import hosted_shop
from celery import Celery

import raftcoord.celery  # noqa: F401

app = Celery("shop", broker=f"raftcoord:///{os.environ['RAFTCOORD_NAMESPACE']}", backend="raftcoord://")


@app.task(name="order")
def order():
    return hosted_shop.order()
