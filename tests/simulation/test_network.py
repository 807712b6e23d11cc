"""Simulated connections: delivery, ordering and failure."""

import asyncio
import errno
from typing import Any

import pytest

from raftcoord.testing.world.link_rules import LinkRules, LinkSpeed
from raftcoord.testing.world.network import HostNetwork
from raftcoord.testing.world.scheduler import seeded_rng
from raftcoord.testing.world.slowdown import Slowdown
from tests.simulation.host_pair import BACK, FORTH, LATENCY_S, PORT, Pair, Recorder

pytestmark = pytest.mark.slow

SEEDS = range(20)


class TestConnecting:
    """Connection setup."""

    def test_simulated_connection_delivers_data_in_both_directions(self) -> None:
        pair = Pair(greeting=(b"hello",))
        near, far = pair.connected()
        pair.do("a", near.transport.write, b"ping")
        pair.pass_time(1)
        assert (near.events, far.events) == (["made", "data"], ["made", "data"])
        assert (near.data, far.data) == (b"hello", b"ping")
        assert near.transport.get_extra_info("peername") == ("b", 0)
        assert far.transport.get_extra_info("peername")[0] == "a"
        assert near.transport.get_extra_info("socket", "none") == "none"

    def test_simulated_connect_without_listener_is_refused(self) -> None:
        pair = Pair(listens=False)
        task = pair.dial()
        pair.pass_time(0.1)
        assert isinstance(task.exception(), ConnectionRefusedError)

    @pytest.mark.parametrize("why", ["listener closed", "process killed"])
    def test_simulated_connect_is_refused_after_listener_closes_or_dies(self, why: str) -> None:
        pair = Pair(listens=False)
        listener = pair.listen()
        near, far = pair.connected()
        if why == "listener closed":
            listener.close()
        else:
            pair.end_process("b")
        task = pair.dial()
        pair.pass_time(0.1)
        assert isinstance(task.exception(), ConnectionRefusedError)
        assert near.is_lost == far.transport.is_closing() == (why == "process killed")

    def test_simulated_port_rejects_second_listener_until_process_ends(self) -> None:
        pair = Pair()
        with pytest.raises(OSError) as caught:
            pair.listen()
        assert caught.value.errno == errno.EADDRINUSE
        pair.end_process("b")
        pair.restart("b")
        pair.listen()
        assert pair.connected()[1].process is pair.processes["b"]

    @pytest.mark.parametrize("blocked", [[FORTH], [BACK], [FORTH, BACK]])
    def test_simulated_connect_waits_while_link_is_blocked(self, blocked: list[tuple[str, str]]) -> None:
        pair = Pair()
        pair.rules.block(blocked)
        task = pair.dial()
        pair.pass_time(20)
        assert not task.done()
        pair.rules.unblock(blocked)
        pair.pass_time(1)
        assert task.result().events == ["made"]
        assert [far.events for far in pair.accepted] == [["made"]]

    def test_simulated_connect_waits_while_host_is_powered_off(self) -> None:
        pair = Pair()
        pair.lose_power("b")
        task = pair.dial()
        pair.pass_time(20)
        assert not task.done()
        pair.restart("b")
        pair.listen()
        pair.pass_time(1)
        assert task.result().events == ["made"]

    def test_paused_process_accepts_connection_and_responds_after_resume(self) -> None:
        pair = Pair(greeting=(b"hello",))
        pair.processes["b"].pause()
        task = pair.dial()
        pair.pass_time(1)
        near = task.result()
        pair.do("a", near.transport.write, b"ping")
        pair.pass_time(5)
        assert near.events == ["made"]
        assert [event for far in pair.accepted for event in far.events] == []
        pair.processes["b"].resume()
        pair.pass_time(1)
        assert (near.data, pair.accepted[0].data) == (b"hello", b"ping")

    def test_simulated_accept_creates_protocol_on_listening_process_loop(self) -> None:
        pair = Pair(listens=False)
        loops: list[Any] = []

        def accept() -> Recorder:
            loops.append(asyncio.get_running_loop())
            return Recorder(pair.processes["b"])

        pair.network.listen(pair.processes["b"], accept, "b", PORT)
        task = pair.dial()
        pair.pass_time(1)
        assert task.result().events == ["made"]
        assert loops == [pair.processes["b"].loop]

    @pytest.mark.parametrize("seed", range(4))
    def test_data_sent_before_simulated_connect_completes_is_delivered(self, seed: int) -> None:
        pair = Pair(seed, greeting=(b"one", b"two", b"three"))
        pair.rules.block([BACK])
        task = pair.dial()
        pair.pass_time(1)
        pair.rules.unblock([BACK])
        pair.pass_time(2)
        assert task.result().data == b"onetwothree"

    @pytest.mark.parametrize("end", ["reset", "killed", "power"])
    def test_simulated_connect_notices_peer_failure_during_handshake(self, end: str) -> None:
        pair = Pair()
        pair.rules.block([BACK])
        task = pair.dial()
        pair.pass_time(1)
        assert [far.events for far in pair.accepted] == [["made"]]
        if end == "reset":
            pair.network.reset("b", "a")
        elif end == "killed":
            pair.end_process("b")
        else:
            pair.lose_power("b")
            pair.restart("b")
        pair.rules.unblock([BACK])
        pair.pass_time(5)
        error = task.exception()
        assert isinstance(error, ConnectionError) if error else task.result().is_lost


class TestCancellation:
    """Cancelled connection attempts."""

    @pytest.mark.parametrize("after", [number / 4 for number in range(16)])
    def test_cancelled_simulated_connect_leaks_no_connection(self, after: float) -> None:
        pair = Pair()
        task = pair.dial()
        pair.pass_time(after * LATENCY_S)
        task.cancel()
        pair.pass_time(1)
        if task.cancelled():
            assert all(far.is_lost for far in pair.accepted)
            assert all(near.events[-1:] in ([], ["lost"]) for near in pair.dialed)
            assert [transports for transports in pair.network._transports.values() if transports] == []
        else:
            assert task.result().events == ["made"]

    def test_timed_out_connect_on_blocked_link_leaks_no_connection(self) -> None:
        pair = Pair()
        pair.rules.block([BACK])
        network = HostNetwork(pair.network, pair.processes["a"], "a")

        async def connect() -> None:
            async with asyncio.timeout(0.5):
                await network.connect(lambda: Recorder(pair.processes["a"]), "b", PORT)

        task = pair.processes["a"].spawn(connect())
        pair.pass_time(1)
        assert isinstance(task.exception(), TimeoutError)
        assert [far.events for far in pair.accepted] == [["made"]]
        pair.rules.unblock([BACK])
        pair.pass_time(2)
        assert [far.events for far in pair.accepted] == [["made", "end", "lost"]]

    def test_killing_connecting_process_closes_accepted_connection(self) -> None:
        pair = Pair()
        pair.rules.block([BACK])
        pair.dial()
        pair.pass_time(1)
        pair.end_process("a")
        pair.pass_time(1)
        assert [far.is_lost for far in pair.accepted] == [True]
        assert pair.dialed == []


class TestOrder:
    """Each direction of a connection is a FIFO byte stream."""

    @pytest.mark.parametrize("seed", SEEDS)
    def test_simulated_connection_delivers_all_bytes_in_order(self, seed: int) -> None:
        pair = Pair(seed)
        near, far = pair.connected()
        sent = [bytes([number]) * (number * 37 % 300 + 1) for number in range(100)]
        for number, data in enumerate(sent):
            pair.scheduler.after(number * LATENCY_S / 10, pair.do, "a", near.transport.write, data)
            pair.scheduler.after(number * LATENCY_S / 10, pair.do, "b", far.transport.write, data[::-1])
        pair.pass_time(1)
        assert far.data == near.data == b"".join(sent)

    @pytest.mark.parametrize(("probability", "parts"), [(0, 1), (1, 2)])
    def test_simulated_write_may_arrive_in_two_fragments(
        self, probability: float, parts: int, monkeypatch: pytest.MonkeyPatch
    ) -> None:
        monkeypatch.setattr("raftcoord.testing.world.connection.SPLIT_PROBABILITY", probability)
        pair = Pair()
        near, far = pair.connected()
        pair.do("a", near.transport.write, b"written at once")
        pair.do("a", near.transport.write, bytearray(b"!"))
        pair.do("a", near.transport.write, b"")
        pair.pass_time(1)
        assert len(far.parts) == parts + 1
        assert far.data == b"written at once!"

    def test_simulated_send_time_includes_blocking_work_of_sender(self) -> None:
        pair = Pair()
        near, far = pair.connected()
        began = pair.scheduler.now

        def work() -> None:
            near.transport.write(b"before")
            pair.processes["a"].clock.elapsed_s += 2
            near.transport.write(b"after")

        pair.do("a", work)
        pair.pass_time(5)
        assert [at - began for at in far.times] == pytest.approx([LATENCY_S, 2 + LATENCY_S], abs=LATENCY_S)

    def test_simulated_link_slowdown_affects_one_direction(self) -> None:
        pair = Pair()
        near, far = pair.connected()
        pair.rules.slow_down([FORTH], Slowdown(1000))
        began = pair.scheduler.now
        pair.do("a", near.transport.write, b"slow")
        pair.do("b", far.transport.write, b"quick")
        pair.pass_time(10)
        pair.rules.slow_down([FORTH], None)
        assert 1 <= far.times[0] - began <= 2.1
        assert near.times[0] - began <= 0.05


class TestBlocks:
    """Links that are blocked in one direction."""

    @pytest.mark.parametrize("seed", SEEDS)
    def test_blocked_link_delays_data_without_loss(self, seed: int) -> None:
        pair = Pair(seed)
        near, far = pair.connected()
        pair.do("a", near.transport.write, b"on its way,")
        pair.pass_time(LATENCY_S / 2)
        pair.rules.block([FORTH])
        for number in range(50):
            pair.do("a", near.transport.write, b"%d," % number)
            pair.pass_time(0.1)
        pair.do("b", far.transport.write, b"the other way is open")
        pair.pass_time(1)
        assert (far.events, near.data) == (["made"], b"the other way is open")
        pair.rules.unblock([FORTH])
        pair.do("a", near.transport.write, b"last")
        pair.pass_time(1)
        assert far.data == b"on its way," + b"".join(b"%d," % number for number in range(50)) + b"last"

    def test_link_blocks_are_reference_counted(self) -> None:
        rules = LinkRules(seeded_rng(1, "x"), lambda source, target: LinkSpeed(1))
        opened: list[tuple[str, str]] = []
        rules.on_open = opened.append
        rules.block([FORTH, BACK])
        rules.block([FORTH])
        assert rules.blocked() == [FORTH, BACK]
        rules.unblock([FORTH, BACK])
        assert (rules.is_blocked(*FORTH), rules.is_blocked(*BACK), opened) == (True, False, [BACK])
        rules.unblock([FORTH])
        assert (rules.blocked(), opened) == ([], [BACK, FORTH])

    def test_immediately_reblocked_link_keeps_holding_data(self) -> None:
        pair = Pair()
        near, far = pair.connected()
        pair.rules.block([FORTH])
        pair.do("a", near.transport.write, b"held")
        pair.pass_time(1)
        pair.rules.unblock([FORTH])
        pair.rules.block([FORTH])
        pair.pass_time(5)
        assert far.data == b""
        pair.rules.unblock([FORTH])
        pair.pass_time(1)
        assert far.data == b"held"


def test_simulated_latency_has_jitter_and_rare_spikes() -> None:
    rules = LinkRules(seeded_rng(1, "x"), lambda source, target: LinkSpeed(0.001, bytes_per_s=1000))
    delays = [rules.delay_s("a", "b", 0) for _ in range(5000)]
    assert 0.001 <= min(delays) < sorted(delays)[4500] <= 0.002
    assert max(delays) > 0.004
    assert rules.transfer_s("a", "b", 500, 0) == 0.5
    rules.slow_down([FORTH], Slowdown(10))
    assert rules.transfer_s("a", "b", 500, 0) == 5
    assert rules.transfer_s("b", "a", 500, 0) == 0.5
    assert min(rules.delay_s("a", "b", 0) for _ in range(100)) >= 0.01


def test_simultaneous_simulated_writes_share_bandwidth() -> None:
    pair = Pair(bytes_per_s=1000)
    near, far = pair.connected()
    began = pair.scheduler.now
    for _ in range(10):
        pair.do("a", near.transport.write, bytes(1000))
    pair.pass_time(20)
    assert len(far.data) == 10_000
    assert far.times[-1] - began == pytest.approx(10, abs=0.1)
    assert far.times[0] - began <= 1.1


@pytest.mark.parametrize(("start_s", "took_s"), [(0, 10), (10, 10), (15, 5.5), (20, 1), (30, 1)])
def test_slowdown_stretches_only_the_part_of_a_transfer_before_healing(start_s: float, took_s: float) -> None:
    rules = LinkRules(seeded_rng(1, "x"), lambda source, target: LinkSpeed(0.001, bytes_per_s=1000))
    rules.slow_down([FORTH], Slowdown(10, healed_s=20))
    assert rules.transfer_s("a", "b", 1000, start_s) == took_s


def test_queued_writes_are_sent_at_full_speed_after_healing() -> None:
    pair = Pair(bytes_per_s=1000)
    near, far = pair.connected()
    began = pair.scheduler.now
    pair.rules.slow_down([FORTH], Slowdown(10, healed_s=began + 10))
    for _ in range(10):
        pair.do("a", near.transport.write, bytes(1000))
    pair.pass_time(200)
    assert far.times[-1] - began == pytest.approx(10 + 9, abs=0.1)
