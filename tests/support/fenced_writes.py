"""Helpers for the tests of fenced locks and claims, in virtual time."""

from raftcoord import aio
from raftcoord.protocol.errors import LockLost, RaftcoordError
from raftcoord.protocol.sessions import CloseSession
from raftcoord.runtime import Runtime
from tests.support.autojump_loop import LoopClock, let_pass, until


def client_of(server):
    return aio.Client(server.config.listen, runtime=Runtime(clock=LoopClock()))


async def lose_session(client):
    """End the session in the cluster, and wait for the next session."""
    session = client.session_id
    client.core.dispatcher._start_internal(CloseSession(), None)
    await let_pass(4)
    await until(lambda: client.session_id not in (None, session))


async def outcome(call):
    try:
        return await call
    except LockLost:
        return LockLost
    except RaftcoordError as error:
        return type(error)


async def write_everything(client, name="x"):
    variable, queue = aio.Variable(name, client), aio.Queue(name, 2, client)

    async def change(transaction):
        transaction.set(variable, "text")

    async def overfill(transaction):
        transaction.put(queue, 1)

    async def piped():
        async with client.pipeline() as pipeline:
            await pipeline.set(variable, 1)
            await pipeline.add(variable)

    async def publish():
        return await aio.Pub(name, client).put(1) > 0

    writes = [
        lambda: variable.set(1),
        lambda: variable.add(2),
        lambda: variable.compare_and_set(3, 4),
        lambda: client.transact(change),
        variable.add,
        variable.delete,
        variable.delete,
        piped,
        lambda: queue.put(1, key="k"),
        lambda: queue.put(1, key="k"),
        lambda: queue.put(2),
        lambda: queue.put(3, timeout=1),
        lambda: client.transact(overfill),
        lambda: queue.get(timeout=1),
        aio.Event(name, client).set,
        publish,
    ]
    return [await outcome(write()) for write in writes]
