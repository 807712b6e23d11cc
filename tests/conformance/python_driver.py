"""The driver of the Python client. README.md describes the protocol."""

import asyncio
import contextlib
import functools
import json
import os
import sys

from raftcoord import aio

inboxes = {}  # the transactions for each `hold` command, because a lease belongs to its task


def emit(command, event, **fields):
    os.write(1, json.dumps({"id": command["id"], "event": event, **fields}).encode() + b"\n")


async def set_variable(command, name):
    def guarded(lease, transaction):
        transaction.hold(lease)
        transaction.set(aio.Variable(name), command["value"])

    if "under" in command:
        done = asyncio.get_running_loop().create_future()
        inboxes[command["under"]].put_nowait((guarded, done))
        await done
    else:
        await aio.Variable(name).set(command["value"])


async def hold(command, name):
    inbox, kind = inboxes.setdefault(command["id"], asyncio.Queue()), command["kind"]
    on_lost, is_lost = functools.partial(inbox.put_nowait, None), False
    if kind == "service":
        lease = await aio.Service(name).register(command["value"])
    elif kind == "semaphore":
        lease = aio.Semaphore(command["max_leases"], name, on_lost=on_lost)
    elif kind == "election":
        lease = aio.Election(name, command["value"], on_lost=on_lost)
    else:
        lease = aio.Lock(name, on_lost=on_lost)
    async with lease:
        emit(command, "held", fencing_token=getattr(lease, "fence", None))
        with contextlib.suppress(asyncio.CancelledError):
            while request := await inbox.get():
                guarded, done = request
                done.set_result(await aio.get_client().transact(functools.partial(guarded, lease)))
            is_lost = True
        emit(command, "ended", lost=is_lost)


async def work(command, name):
    while True:
        claim = await aio.Queue(name).claim()
        emit(command, "job", value=claim.value, deliveries=claim.deliveries)
        if "fail" in claim.value and claim.deliveries == 1:
            await claim.nack()
            continue

        def finish(transaction, claim=claim):
            transaction.add(aio.Variable(claim.value["counter"]))
            transaction.ack(claim)

        await aio.get_client().transact(finish)


class JobFailed(Exception):
    pass


async def process(command, name):
    async def handle(claim):
        emit(command, "started", value=claim.value, group=claim.group)
        await asyncio.sleep(claim.value["duration_ms"] / 1000)
        if "fail" in claim.value and claim.deliveries == 1:
            raise JobFailed(claim.value["fail"])
        emit(command, "finished", value=claim.value)

    await aio.Queue(name).work(handle, concurrency=3)


async def watch(command, _):
    values = {}
    async for change in aio.get_client().watch(command["prefix"]):
        values[change.name] = change.value
        emit(command, "values", values={name: each for name, each in values.items() if each is not aio.UNSET})


async def subscribe(command, name):
    async for message in aio.Sub(name, from_offset=0):
        emit(command, "message", value=message)


OPERATIONS = {
    "get": lambda command, name: aio.Variable(name).get(default=None),
    "set": set_variable,
    "add": lambda command, name: aio.Variable(name).add(),
    "put": lambda command, name: aio.Queue(name).put(command["value"]),
    "put_grouped": lambda command, name: aio.Queue(name).put(command["value"], group=command["group"]),
    "publish": lambda command, name: aio.Pub(name).put(command["value"]),
    "permit": lambda command, name: aio.RateLimit(name, command["limit"], command["per_ms"] / 1000).acquire(),
    "leader": lambda command, name: aio.Election(name).leader(),
    "instances": lambda command, name: aio.Service(name).addresses(),
    "hold": hold,
    "work": work,
    "process": process,
    "watch": watch,
    "subscribe": subscribe,
}


async def run(command):
    try:
        result = await OPERATIONS[command["op"]](command, command.get("name"))
    except asyncio.CancelledError:
        emit(command, "failed", code="cancelled", applied="unknown", message="")
    except Exception as error:
        emit(command, "failed", code=type(error).__name__, applied="unknown", message=str(error))
    else:
        emit(command, "done", result=result)


async def main():
    tasks = {}
    async with aio.Client(name="python", session_ttl="1m", timeout="1m"):
        while line := await asyncio.to_thread(sys.stdin.readline):
            command = json.loads(line)
            if command["op"] == "cancel":
                tasks[command["target"]].cancel()
            else:
                tasks[command["id"]] = asyncio.create_task(run(command))


if __name__ == "__main__":
    asyncio.run(main())
