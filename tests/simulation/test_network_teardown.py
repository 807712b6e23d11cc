"""Simulated connections: teardown and backpressure."""

import pytest

from raftcoord.testing.world.network import RESET_S
from raftcoord.testing.world.slowdown import Slowdown
from tests.simulation.host_pair import BACK, FORTH, LATENCY_S, Pair, Recorder

pytestmark = pytest.mark.slow

SEEDS = range(10)
CHUNK = bytes(8192)


class TestClose:
    """One side closes the connection."""

    @pytest.mark.parametrize("how", ["close", "abort"])
    def test_simulated_close_delivers_earlier_writes(self, how: str) -> None:
        pair = Pair()
        near, far = pair.connected()

        def work() -> None:
            for number in range(10):
                near.transport.write(b"%d" % number)
            getattr(near.transport, how)()
            near.transport.write(b"too late")
            assert near.transport.is_closing()

        pair.do("a", work)
        pair.pass_time(1)
        assert far.data == b"0123456789"
        assert (near.events, near.error) == (["made", "lost"], None)
        assert (far.events[-2:], far.error) == (["end", "lost"], None)
        assert [transports for transports in pair.network._transports.values() if transports] == []

    @pytest.mark.parametrize("after", [number / 4 for number in range(9)])
    def test_closed_simulated_transport_receives_no_more_data(self, after: float) -> None:
        pair = Pair()
        near, far = pair.connected()
        for _ in range(5):
            pair.do("b", far.transport.write, b"data")
        pair.pass_time(after * LATENCY_S)
        pair.do("a", near.transport.close)
        pair.scheduler.after(LATENCY_S, pair.do, "b", far.transport.write, b"more")
        pair.pass_time(1)
        assert near.events[-1] == "lost"  # the recorder checks that nothing follows
        assert far.is_lost

    def test_simulated_close_discards_unread_data(self) -> None:
        pair = Pair()
        near, far = pair.connected()
        pair.processes["a"].pause()
        pair.do("b", far.transport.write, b"one")
        pair.do("b", far.transport.write, b"two")
        pair.pass_time(1)
        near.transport.close()
        pair.processes["a"].resume()
        pair.pass_time(1)
        assert near.events == ["made", "lost"]

    def test_simultaneous_close_of_both_ends_is_clean(self) -> None:
        pair = Pair()
        ends = pair.connected()
        pair.do("a", ends[0].transport.close)
        pair.do("b", ends[1].transport.close)
        pair.pass_time(1)
        assert [(end.events, end.error) for end in ends] == [(["made", "lost"], None)] * 2

    def test_slow_old_connection_does_not_delay_new_connection(self) -> None:
        pair = Pair()
        old, old_far = pair.connected()
        pair.rules.slow_down([FORTH], Slowdown(1000))
        pair.do("a", old.transport.write, b"slow")
        pair.pass_time(0.01)
        pair.do("a", old.transport.close)
        pair.rules.slow_down([FORTH], None)
        near, far = pair.connected()
        pair.do("a", near.transport.write, b"quick")
        pair.pass_time(0.1)
        assert (far.data, old_far.data) == (b"quick", b"")
        pair.pass_time(5)
        assert (old_far.data, old_far.is_lost, far.is_lost) == (b"slow", True, False)


class TestProcessEnds:
    """The OS closes the sockets of a process that has exited."""

    @pytest.mark.parametrize("seed", SEEDS)
    def test_peer_of_killed_process_gets_sent_data_then_eof(self, seed: int) -> None:
        pair = Pair(seed)
        near, far = pair.connected()
        for number in range(10):
            pair.do("b", far.transport.write, b"%d" % number)
        pair.pass_time(0.0001)
        pair.end_process("b")
        far.transport.write(b"from the dead")
        pair.pass_time(1)
        assert near.data == b"0123456789"
        assert (near.events[-2:], near.error) == (["end", "lost"], None)
        assert far.events == ["made"]

    def test_killed_process_gets_no_network_callbacks(self) -> None:
        pair = Pair()
        near, far = pair.connected()
        pair.do("a", near.transport.write, b"on its way")
        pair.pass_time(LATENCY_S / 2)
        pair.end_process("b")
        pair.pass_time(1)
        assert far.events == ["made"]
        assert near.is_lost

    def test_eof_from_killed_process_waits_for_blocked_link(self) -> None:
        pair = Pair()
        near, far = pair.connected()
        pair.rules.block([BACK])
        pair.do("b", far.transport.write, b"last words")
        pair.pass_time(0.01)
        pair.end_process("b")
        pair.pass_time(5)
        assert near.events == ["made"]
        pair.rules.unblock([BACK])
        pair.pass_time(1)
        assert (near.data, near.is_lost) == (b"last words", True)

    def test_restarted_process_does_not_inherit_old_connections(self) -> None:
        pair = Pair()
        pair.rules.block([BACK])
        task = pair.dial()
        pair.pass_time(1)
        pair.end_process("b")
        pair.restart("b")
        pair.listen()
        pair.rules.unblock([BACK])
        pair.pass_time(2)
        assert len(pair.accepted) == 1
        assert task.result().is_lost
        near, far = pair.connected()
        pair.do("a", near.transport.write, b"new")
        pair.pass_time(1)
        assert (far.data, len(pair.accepted)) == (b"new", 2)


class TestPowerLoss:
    """A host disappears without notifying its peers."""

    @pytest.mark.parametrize("seed", SEEDS)
    def test_simulated_power_loss_is_silent_until_restart_resets_connection(self, seed: int) -> None:
        pair = Pair(seed)
        near, far = pair.connected()
        pair.do("b", far.transport.write, b"received")
        pair.pass_time(1)
        pair.lose_power("b")
        pair.do("a", near.transport.write, b"into the void")
        pair.pass_time(60)
        assert near.events == ["made", "data"]
        began = pair.scheduler.now
        pair.restart("b")
        pair.pass_time(5)
        assert near.events == ["made", "data", "lost"]
        assert isinstance(near.error, ConnectionResetError)
        assert near.times[-1] - began <= RESET_S + 0.05
        assert far.events == ["made"]

    def test_in_flight_data_may_or_may_not_survive_sender_power_loss(self) -> None:
        received = set()
        for seed in SEEDS:
            pair = Pair(seed)
            near, far = pair.connected()
            pair.do("b", far.transport.write, b"last words")
            pair.pass_time(0.0001)
            pair.lose_power("b")
            pair.pass_time(1)
            received.add(near.data)
            assert not near.is_lost
        assert received == {b"", b"last words"}

    def test_connection_reset_after_reboot_waits_for_blocked_link(self) -> None:
        pair = Pair()
        near, _ = pair.connected()
        pair.lose_power("b")
        pair.rules.block([BACK])
        pair.restart("b")
        pair.pass_time(10)
        assert not near.is_lost
        pair.rules.unblock([BACK])
        pair.pass_time(1)
        assert near.is_lost

    def test_reset_after_reboot_spares_new_connections(self) -> None:
        pair = Pair()
        old, _ = pair.connected()
        pair.lose_power("b")
        pair.restart("b")
        pair.listen()
        near, far = pair.connected()
        pair.pass_time(5)
        assert (old.is_lost, near.is_lost, far.is_lost) == (True, False, False)


class TestReset:
    """Connection resets."""

    def test_simulated_reset_breaks_all_connections_between_two_hosts(self) -> None:
        pair = Pair()
        connections = [pair.connected() for _ in range(3)]
        pair.do("a", connections[0][0].transport.write, b"lost")
        pair.pass_time(0.0001)
        pair.network.reset("a", "b")
        pair.do("a", connections[0][0].transport.write, b"too late")
        pair.pass_time(1)
        for end in (end for connection in connections for end in connection):
            assert end.events == ["made", "lost"]
            assert isinstance(end.error, ConnectionResetError)

    def test_simulated_reset_spares_connections_of_other_hosts(self) -> None:
        pair = Pair()
        near, far = pair.connected()
        pair.network.reset("a", "c")
        pair.network.reset("c", "b")
        pair.pass_time(1)
        assert not near.is_lost
        assert not far.is_lost

    def test_paused_process_sees_connection_reset_after_resume(self) -> None:
        pair = Pair()
        _, far = pair.connected()
        pair.processes["b"].pause()
        pair.network.reset("a", "b")
        pair.pass_time(1)
        assert far.events == ["made"]
        pair.processes["b"].resume()
        pair.pass_time(1)
        assert far.is_lost


class TestBackPressure:
    """A slow reader."""

    def _fill(self, pair: Pair, writer: Recorder) -> int:
        """Write until the transport pauses the writer, and return the amount written."""
        count = 0
        while "pause" not in writer.events and count < 1000:
            pair.do(writer.process.name, writer.transport.write, CHUNK)
            count += 1
            pair.pass_time(0.001)
        return count * len(CHUNK)

    @pytest.mark.parametrize("obstacle", ["reader pauses", "process is paused", "link is blocked"])
    def test_simulated_backpressure_pauses_and_resumes_writer(self, obstacle: str) -> None:
        pair = Pair()
        near, far = pair.connected()
        if obstacle == "reader pauses":
            pair.do("b", far.transport.pause_reading)
        elif obstacle == "process is paused":
            pair.processes["b"].pause()
        else:
            pair.rules.block([FORTH])
        pair.pass_time(0.1)
        written = self._fill(pair, near)
        assert 192 * 1024 <= written <= 256 * 1024
        assert near.transport.get_write_buffer_size() > 64 * 1024
        pair.pass_time(10)
        assert (near.events, far.data) == (["made", "pause"], b"")
        if obstacle == "reader pauses":
            pair.do("b", far.transport.resume_reading)
        elif obstacle == "process is paused":
            pair.processes["b"].resume()
        else:
            pair.rules.unblock([FORTH])
        pair.pass_time(1)
        assert near.events == ["made", "pause", "resume"]
        assert len(far.data) == written
        assert near.transport.get_write_buffer_size() == 0

    def test_simulated_transport_honors_write_buffer_limit(self) -> None:
        pair = Pair()
        near, far = pair.connected()
        near.transport.set_write_buffer_limits(high=0)
        pair.do("b", far.transport.pause_reading)
        assert self._fill(pair, near) <= 140 * 1024
        pair.do("b", far.transport.resume_reading)
        pair.pass_time(1)
        assert near.events == ["made", "pause", "resume"]

    def test_closed_simulated_transport_gets_no_resume_writing(self) -> None:
        pair = Pair()
        near, far = pair.connected()
        pair.do("b", far.transport.pause_reading)
        written = self._fill(pair, near)
        pair.do("a", near.transport.close)
        pair.do("b", far.transport.resume_reading)
        pair.pass_time(1)
        assert near.events == ["made", "pause", "lost"]
        assert len(far.data) == written

    def test_simulated_pause_reading_stops_delivery_without_loss(self) -> None:
        pair = Pair()
        near, far = pair.connected()

        def pause_after_the_first(data: bytes) -> None:
            Recorder.data_received(far, data)
            if len(far.parts) == 1:
                far.transport.pause_reading()

        far.data_received = pause_after_the_first  # type: ignore[method-assign]
        pair.processes["b"].pause()
        for number in range(5):
            pair.do("a", near.transport.write, b"%d" % number)
        pair.pass_time(1)
        pair.processes["b"].resume()
        pair.pass_time(1)
        assert far.data == b"0"
        assert not far.transport.is_reading()
        pair.do("a", near.transport.write, b"5")
        pair.do("b", far.transport.resume_reading)
        pair.pass_time(1)
        assert far.data == b"012345"
        assert far.transport.is_reading()

    def test_rapid_pause_and_resume_reading_loses_no_data(self) -> None:
        pair = Pair()
        near, far = pair.connected()

        def blink() -> None:
            far.transport.pause_reading()
            far.transport.resume_reading()

        for number in range(100):
            pair.do("a", near.transport.write, b"%d," % number)
            pair.do("b", blink)
            pair.pass_time(LATENCY_S / 3)
        pair.do("a", near.transport.close)
        pair.pass_time(1)
        assert far.data == b"".join(b"%d," % number for number in range(100))
        assert far.events[-2:] == ["end", "lost"]
