"""RabbitMQ and NATS JetStream in the queue benchmark.

Invariants:
  1. A producer waits for each confirmation. A worker does not wait for its acknowledgments.
  2. RabbitMQ acknowledges half a batch at once. A NATS work queue has no cumulative acknowledgment.
"""

import asyncio
import time
from collections.abc import Callable
from typing import Final

import uvloop

from benchmarks.systems import nats_server, rabbitmq
from benchmarks.systems.nats_server import CONSUMER, QUEUE, TIMEOUT_S
from benchmarks.tasks.workloads import NAME, Contender, Meter, Workload, job_number, job_value

_FILL_ITEMS: Final = 1000  # in flight
_SETTLE_S: Final = 0.15


def _can_run(workload: Workload) -> bool:
    return workload.operation in ("put", "batch") or (workload.operation, workload.at_once) == ("jobs", 1)


def _settled(count: Callable[[], int]) -> int:
    """Return a count once it has stopped changing. A broker may still be applying acknowledgments."""
    before = None
    while (now := count()) != before:
        before = now
        time.sleep(_SETTLE_S)
    return now


def _rabbitmq_client(address: str, meter: Meter) -> None:
    value, together = job_value(0), max(1, meter.workload.at_once // 2)
    with rabbitmq.open_channel(address) as channel:
        channel.confirm_delivery()
        channel.basic_qos(prefetch_count=meter.workload.at_once)
        meter.wait_for_all()
        if meter.workload.operation == "put":
            while not meter.is_over:
                meter.record(channel.basic_publish("", NAME, value))
            return
        for delivery, _, body in channel.consume(NAME):
            meter.record(job_number(body))
            if meter.is_over or delivery.delivery_tag % together == 0:
                channel.basic_ack(delivery.delivery_tag, multiple=together > 1)
            if meter.is_over:
                break


def rabbitmq_contender(address: str) -> Contender:
    def reset(jobs: int) -> None:
        with rabbitmq.open_channel(address) as channel:
            channel.queue_purge(NAME)
            for number in range(jobs):
                if number == jobs - 1:  # the last message is confirmed after the earlier ones
                    channel.confirm_delivery()
                channel.basic_publish("", NAME, job_value(number))

    def stored() -> tuple[int, int]:
        with rabbitmq.open_channel(address) as channel:
            return _settled(lambda: rabbitmq.declare(channel, NAME)), 0

    return Contender(address, _rabbitmq_client, reset, stored, _can_run)


async def _nats_client(address: str, meter: Meter) -> None:
    value = job_value(0)
    async with await nats_server.connect(address) as connection:
        jetstream = connection.jetstream(timeout=TIMEOUT_S)

        async def put() -> None:
            await jetstream.publish(QUEUE, value)

        if meter.workload.operation == "put":
            await meter.repeat(put)
            return
        queue = await jetstream.pull_subscribe_bind(CONSUMER, QUEUE)
        await meter.start()
        while True:
            *jobs, last = await queue.fetch(meter.workload.at_once, TIMEOUT_S)
            for job in jobs:
                meter.record(job_number(job.data))
                await job.ack()
            meter.record(job_number(last.data))
            if meter.is_over:
                await last.ack_sync(TIMEOUT_S)
                return
            await last.ack()


def nats_contender(address: str) -> Contender:
    async def reset(jobs: int) -> None:
        async with await nats_server.connect(address) as connection:
            jetstream = connection.jetstream(timeout=TIMEOUT_S)
            await jetstream.purge_stream(QUEUE)
            for first in range(0, jobs, _FILL_ITEMS):
                numbers = range(first, min(jobs, first + _FILL_ITEMS))
                puts = [await jetstream.publish_async(QUEUE, job_value(number)) for number in numbers]
                await asyncio.wait_for(asyncio.gather(*puts), TIMEOUT_S)

    async def unfinished() -> int:
        async with await nats_server.connect(address) as connection:
            consumer = await connection.jetstream(timeout=TIMEOUT_S).consumer_info(QUEUE, CONSUMER)
            return int(consumer.num_pending + consumer.num_ack_pending)

    def stored() -> tuple[int, int]:
        return _settled(lambda: uvloop.run(unfinished())), 0

    return Contender(address, _nats_client, lambda jobs: uvloop.run(reset(jobs)), stored, _can_run)
