"""The application that `test_real_hosts.py` runs under every host. This module is its WSGI form."""

import json
import os
import time

from raftcoord import Lock, Variable, aio, get_client

TIMEOUT_S = 30.0
SHORT_TIMEOUT_S = 0.05

Variable("imports").add()
Variable("import session").set(get_client().session_id)


def order():
    """Count one order with a read and a write, which loses updates unless the lock excludes others."""
    with Lock("stock").hold(timeout=TIMEOUT_S):
        orders = Variable("orders")
        number = orders.get(default=0) + 1
        orders.set(number, timeout=TIMEOUT_S)
    started_at = time.monotonic()
    assert not Lock("taken").acquire(timeout=SHORT_TIMEOUT_S)
    waited_s = time.monotonic() - started_at
    return {"number": number, "waited_s": waited_s, "pid": os.getpid(), "session": get_client().session_id}


async def order_async():
    async with aio.Lock("stock").hold(timeout=TIMEOUT_S):
        orders = aio.Variable("orders")
        number = await orders.get(default=0) + 1
        await orders.set(number, timeout=TIMEOUT_S)
    started_at = time.monotonic()
    assert not await aio.Lock("taken").acquire(timeout=SHORT_TIMEOUT_S)
    waited_s = time.monotonic() - started_at
    session = aio.get_client().session_id
    return {"number": number, "waited_s": waited_s, "pid": os.getpid(), "session": session}


def application(environ, start_response):
    body = json.dumps(order()).encode()
    start_response("200 OK", [("Content-Length", str(len(body)))])
    return [body]
