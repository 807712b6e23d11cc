"""1,000 subscriptions or watches, of one client or with a connection each, while leaders fail."""

import asyncio
import contextlib
import resource
import subprocess
import sys

import pytest
from aiohttp import ClientSession, TCPConnector, web

from jepsen_tests.releases import PREVIOUS, is_in_git_history, unpack
from raftcoord import LocalCluster, aio
from raftcoord.local.replica_process import ReplicaProcess

pytestmark = pytest.mark.slow

SOCKETS, LAST = 1000, 40


async def subscribe(number):
    sub = aio.Sub("news", "start", read_from_followers=number % 4 == 1)
    while True:
        with contextlib.suppress(TimeoutError):
            yield await sub.get(timeout=None if number % 10 else 0.05)


async def watch(number):
    async for change in aio.Variable("news").watch():
        yield change.value


async def serve_through_failovers(cluster, stream):
    async def forward(request):
        socket = web.WebSocketResponse()
        await socket.prepare(request)
        async with contextlib.aclosing(stream(int(request.query["number"]))) as values:
            async for value in values:
                await socket.send_json(value)
                if value == LAST:
                    break
        return socket

    async def receive(socket):
        return [message.json() async for message in socket]

    async with (
        aio.Client(cluster.address, session_ttl=60, timeout=60),
        await asyncio.get_running_loop().create_server(web.Server(forward), "127.0.0.1", 0) as server,
        ClientSession(connector=TCPConnector(limit=0)) as browser,
    ):
        write = aio.Pub("news").put if stream is subscribe else aio.Variable("news").set
        await write(0)
        url = f"http://127.0.0.1:{server.sockets[0].getsockname()[1]}"
        sockets = [await browser.ws_connect(f"{url}/?number={n}") for n in range(SOCKETS)]
        received = asyncio.gather(*map(receive, sockets))
        for value in range(1, LAST + 1):
            if value % 13:
                await write(value)
            else:
                leader = await asyncio.to_thread(cluster.leader)
                await asyncio.gather(write(value), asyncio.to_thread(cluster.kill, leader))
                await asyncio.to_thread(cluster.restart, leader)
        return await received


@pytest.fixture(autouse=True)
def enough_files():
    soft, hard = resource.getrlimit(resource.RLIMIT_NOFILE)
    resource.setrlimit(resource.RLIMIT_NOFILE, (max(soft, 4 * SOCKETS), hard))
    yield
    resource.setrlimit(resource.RLIMIT_NOFILE, (soft, hard))


@pytest.mark.parametrize("stream", [subscribe, watch])
def test_crowd_has_no_gap_or_repeat_and_ends_on_the_latest_value(stream):
    with LocalCluster(3) as cluster:
        received = asyncio.run(serve_through_failovers(cluster, stream))
    assert len(received) == SOCKETS
    for values in received:
        assert values == (list(range(LAST + 1)) if stream is subscribe else sorted({*values, LAST}))


WORKER = """
import sys, raftcoord
with raftcoord.Client(sys.argv[1], session_ttl=120, timeout=120):
    for message in raftcoord.Sub("news", "start"):
        print(message, flush=True)
"""
WORKERS = 4


async def follow_through_faults(cluster, workers, install):
    """Publish before and during each fault, and require every subscriber to get exactly those messages."""
    clients = [
        aio.Client(cluster.address, session_ttl=120, timeout=120, set_as_default=False)
        for _ in range(SOCKETS - len(workers))
    ]
    pub, heard, numbers = aio.Pub("news", clients[0]), asyncio.Queue(), iter(range(1000))

    async def listen(sub):
        async for message in sub:
            heard.put_nowait((sub, message))

    async def deliver():
        await pub.put(number := next(numbers))
        assert {await heard.get() for _ in subs} == {(sub, number) for sub in subs}
        for worker in workers:
            assert int(await asyncio.to_thread(worker.stdout.readline)) == number

    async def is_pushed():
        for _ in range(3):
            await deliver()
        return sum(bool(client.core.feeds._by_name) for client in clients) > len(clients) / 2

    async def fail_leader(fault):
        leader = await asyncio.to_thread(cluster.leader, 60)
        await asyncio.gather(deliver(), asyncio.to_thread(fault, leader))
        await deliver()
        await asyncio.to_thread(cluster.heal)

    subs = [aio.Sub("news", "start", client) for client in clients]
    tasks = [asyncio.create_task(listen(sub)) for sub in subs]
    try:
        await deliver()
        for is_old, faults in (False, [cluster.kill, cluster.pause]), (True, []):
            for index in range(3):
                await asyncio.gather(deliver(), asyncio.to_thread(install, index, is_old=is_old))
            for fault in faults:
                while not await is_pushed():
                    pass
                await fail_leader(fault)
            while not await is_pushed():
                pass
    finally:
        for task in tasks:
            task.cancel()
        await asyncio.gather(*(client.close() for client in clients))


def test_topic_connections_have_no_gap_or_repeat_through_upgrade_failovers_and_rollback(
    tmp_path, monkeypatch
):
    if not is_in_git_history(PREVIOUS):
        pytest.skip(f"the git history of this checkout does not include release {PREVIOUS}")
    old, command = {f"replica-{index}" for index in range(3)}, ReplicaProcess._command
    launcher = f"import runpy, sys; sys.path.insert(0, {str(unpack(PREVIOUS, tmp_path))!r}); "
    launcher += "runpy.run_module('raftcoord.server', run_name='__main__')"

    def chosen(process):
        python, _, _, *arguments = current = command(process)
        return [python, "-c", launcher, *arguments] if process.name in old else current

    def install(index, *, is_old):
        (old.add if is_old else old.discard)(f"replica-{index}")
        cluster.stop(index)
        cluster.heal()

    monkeypatch.setattr(ReplicaProcess, "_command", chosen)
    with LocalCluster(3, election_timeout_ms=1500) as cluster, contextlib.ExitStack() as stack:
        assert {status["version"] for status in cluster.statuses().values()} == {PREVIOUS}
        workers = []
        for _ in range(WORKERS):
            worker = subprocess.Popen([sys.executable, "-c", WORKER, cluster.address], stdout=subprocess.PIPE)
            workers.append(stack.enter_context(worker))
            stack.callback(worker.kill)
        asyncio.run(asyncio.wait_for(follow_through_faults(cluster, workers, install), 400))
