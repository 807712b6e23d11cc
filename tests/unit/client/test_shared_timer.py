"""A session's periodic work shares one loop timer, because each timer costs two turns at the GIL."""

from raftcoord.client.session.shared_timer import SharedTimer
from tests.support.autojump_loop import jumping_loop, let_pass
from tests.support.fake_replica import connected


async def test_shared_timer_runs_callbacks_in_deadline_order_unless_cancelled():
    timer, calls = SharedTimer(), []
    timer.call_later(9, lambda: calls.append(9))
    third = timer.call_later(3, lambda: calls.append(3))
    timer.call_later(2, lambda: calls.append(2))
    timer.call_later(1, third.cancel)
    jumping_loop().stall(4)
    await let_pass(1)
    assert calls == [2]
    await let_pass(5)
    assert calls == [2, 9]


@connected()
async def test_idle_session_has_one_loop_timer_beside_the_standby_timer(peer, client):
    def timers():
        return sum(not handle.cancelled() for handle in jumping_loop()._scheduled)

    await let_pass(4)
    with_session = timers()
    await client.close()
    assert with_session - timers() == 2
