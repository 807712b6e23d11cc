"""`queue claim` acknowledges a finished item through an outage, in virtual time."""

import asyncio
import signal
import types

import pytest

from raftcoord import aio
from raftcoord.cli.commands.queue_claim import _ack_through_outage
from raftcoord.cli.exits import CommandError, Exit
from raftcoord.runtime import Runtime
from tests.support.autojump_loop import LoopClock, let_pass
from tests.support.fake_replica import elapsed
from tests.support.server_harness import free_address, serving


@pytest.mark.parametrize(
    ("signum", "signal_at_s", "ends_at_s"),
    [
        (None, 0, None),
        (signal.SIGUSR1, 0, None),
        (signal.SIGUSR2, 40, None),
        (signal.SIGTERM, 0, 30),
        (signal.SIGINT, 10, 30),
        (signal.SIGTERM, 40, 40),
    ],
)
async def test_ack_outlasts_an_outage_unless_a_signal_asks_to_stop(tmp_path, signum, signal_at_s, ends_at_s):
    listen, signals = free_address(), []
    client = aio.Client(listen, session_ttl="5m", set_as_default=False, runtime=Runtime(clock=LoopClock()))
    tasks = aio.Queue("tasks", client=client)
    async with serving(tmp_path, listen=listen):
        await tasks.put(1)
        claim = types.SimpleNamespace(_aio=await tasks.claim(), client=types.SimpleNamespace(aio=client))
    took = elapsed()
    if signum:
        asyncio.get_running_loop().call_later(signal_at_s, signals.append, signum)
    ack = asyncio.ensure_future(_ack_through_outage(claim, signals))
    if ends_at_s:
        with pytest.raises(CommandError, match="may be redelivered") as error:
            await ack
        assert (error.value.code, took()) == (Exit.LOCK_LOST, pytest.approx(ends_at_s, abs=0.5))
        await client.close()
        return
    await let_pass(100)
    async with serving(tmp_path, listen=listen), client:
        await ack
        assert await tasks.unfinished() == 0
