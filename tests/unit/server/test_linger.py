"""The policy that decides whether a batch waits for more commands, and the hints that it uses."""

from __future__ import annotations

import io
import sys

import pytest

from raftcoord.machine import Machine
from raftcoord.machine.outcome import DONE, WAITING
from raftcoord.objects.kinds import KINDS
from raftcoord.objects.lock import operations as lock
from raftcoord.objects.semaphore import operations as semaphore
from raftcoord.protocol.requests import Command
from raftcoord.protocol.sessions import OpenSession
from raftcoord.runtime import MonotonicClock, clock
from raftcoord.server.proposals.linger import (
    COMMANDS_MAX,
    CPU_SAMPLE_S,
    EXPECTED_FLIGHTS,
    GATHER_S_MAX,
    HANDOFF_S,
    Linger,
)

NOW, FLIGHT_S = 100.0, 0.001
BLOCKED, FREE = lock.Acquire([b"held"]), lock.Acquire([b"free"])
WRITE = lock.Release(1)


def policy(idle_s=lambda: 0.0):
    return Linger(lambda operation: operation is BLOCKED, idle_s)


def answer(linger, sessions, *, now=NOW, flight_s=FLIGHT_S, result=DONE, is_followed=True):
    linger.on_results(now, flight_s, sessions, [result] * len(sessions), is_followed=is_followed)


def test_blocked_acquires_linger_only_shortly_after_a_handoff():
    linger = policy()
    assert not linger.deadline(NOW, [1], [BLOCKED])
    linger.on_handoff(NOW)
    assert linger.deadline(NOW + HANDOFF_S / 2, [1, 2], [BLOCKED, BLOCKED]) == NOW + HANDOFF_S
    assert not linger.deadline(NOW + HANDOFF_S, [1], [BLOCKED])
    assert not linger.until


@pytest.mark.parametrize(
    ("sessions", "operations"),
    [
        ([], []),
        ([1], [WRITE]),
        ([1], [FREE]),
        ([1, 2], [BLOCKED, WRITE]),
        ([1, 2], [BLOCKED, FREE]),
        ([1] * COMMANDS_MAX, [BLOCKED] * COMMANDS_MAX),
    ],
)
def test_other_batches_do_not_wait_for_the_holder(sessions, operations):
    linger = policy()
    linger.on_handoff(NOW)
    assert not linger.deadline(NOW, sessions, operations)


def test_batch_lingers_until_it_has_as_many_sessions_as_are_expected():
    linger = policy()
    answer(linger, [1, 2, 3, 4])
    assert (
        linger.deadline(NOW, [5], [WRITE]) == linger.deadline(NOW, [5, 5, 1], [WRITE] * 3) == NOW + FLIGHT_S
    )
    assert not linger.deadline(NOW, [1, 2], [WRITE] * 2)
    assert not linger.deadline(NOW + FLIGHT_S, [5], [WRITE])


def test_slow_flight_does_not_lengthen_the_wait():
    linger = policy()
    answer(linger, [1, 2], flight_s=1.0)
    assert linger.deadline(NOW, [3], [WRITE]) == NOW + GATHER_S_MAX


def test_gathering_neither_shortens_nor_revives_a_handoff():
    linger = policy()
    linger.on_handoff(NOW)
    answer(linger, [1, 2])
    assert not linger.deadline(NOW + 2 * FLIGHT_S, [3], [WRITE])
    assert linger.deadline(NOW + 2 * FLIGHT_S, [3], [BLOCKED]) == NOW + HANDOFF_S
    answer(linger, [1, 2], now=NOW + 1)
    assert linger.deadline(NOW + 1, [3], [BLOCKED]) == NOW + 1 + FLIGHT_S


def test_batch_that_starts_after_a_flight_does_not_linger():
    linger = policy()
    answer(linger, [1, 2])
    answer(linger, [3, 4], is_followed=False)
    assert not linger.deadline(NOW, [5], [WRITE])


def test_waiting_silent_and_internal_sessions_are_not_expected():
    linger = policy()
    answer(linger, [0, 1, 2, 3])
    answer(linger, [2], result=WAITING)
    assert set(linger.expected) == {1, 3}
    answer(linger, [4], now=NOW + (EXPECTED_FLIGHTS - 1) * FLIGHT_S)
    assert set(linger.expected) == {1, 3, 4}
    answer(linger, [5], now=NOW + (EXPECTED_FLIGHTS + 1) * FLIGHT_S)
    assert set(linger.expected) == {4, 5}


def test_sessions_of_a_stalled_flight_are_soon_forgotten():
    linger = policy()
    answer(linger, [1, 2, 3], flight_s=5.0)
    answer(linger, [4], now=NOW + 1)
    assert not linger.deadline(NOW + 1, [5], [WRITE])


def test_large_batches_need_no_lingering():
    linger = policy()
    answer(linger, range(1, 2 * COMMANDS_MAX + 1))
    assert linger.deadline(NOW, [99], [WRITE])
    answer(linger, range(1, 2 * COMMANDS_MAX + 2))
    assert not linger.deadline(NOW, [99], [WRITE])


def test_gathering_follows_the_hosts_idle_time():
    idle_s = NOW
    linger, verdicts = policy(lambda: idle_s), []
    for step, idle_cores in enumerate([1, 0.05, 0.1, 0.2, 30, 0]):
        idle_s += idle_cores * 2 * CPU_SAMPLE_S
        answer(linger, [1, 2], now=(now := NOW + step * 2 * CPU_SAMPLE_S))
        verdicts.append(bool(linger.deadline(now, [3], [WRITE])))
    assert verdicts == [False, True, True, False, False, True]


def test_idle_time_that_goes_backwards_is_not_saturation():
    linger = policy(iter([64 * NOW, NOW]).__next__)
    answer(linger, [1, 2])
    answer(linger, [1, 2], now=NOW + 1)
    assert not linger.deadline(NOW + 1, [3], [WRITE])


def test_idle_time_is_read_once_per_sample_interval():
    reads = []
    linger = policy(lambda: reads.append(None) or 0.0)
    for step in range(25):
        answer(linger, [1], now=NOW + step * CPU_SAMPLE_S / 10)
    assert len(reads) == 3


def test_no_gathering_where_idle_time_is_unknown():
    linger = policy(None)
    answer(linger, [1, 2])
    assert not linger.deadline(NOW, [3], [WRITE])


def test_stop_ends_both_waits():
    linger = policy()
    linger.on_handoff(NOW)
    answer(linger, [1, 2])
    linger.stop()
    assert not linger.deadline(NOW, [3], [BLOCKED])
    linger.on_handoff(NOW)
    assert not linger.deadline(NOW, [3], [WRITE])


@pytest.mark.parametrize(
    ("content", "idle_s"),
    [(b"cpu  9 0 9 300 50 0 0\ncpu0 1", 3.5), (b"cpu  0 0 0 0 0 0 0", NOW), (b"cpu 1", NOW), (None, NOW)],
)
def test_idle_clock_counts_disk_waits_and_assumes_idle_cpu_in_doubt(monkeypatch, content, idle_s):
    def fake_open(*arguments, **options):
        if content is None:
            raise PermissionError
        return io.BytesIO(content)

    monkeypatch.setattr(clock, "open", fake_open, raising=False)
    monkeypatch.setattr(clock, "_now", lambda: NOW)
    assert clock._idle_s() == idle_s
    assert clock.idle_clock_for(MonotonicClock()) is (clock._idle_s if sys.platform == "linux" else None)


@pytest.mark.parametrize(
    "operation",
    [
        *(
            lock.Acquire([name], shared=shared, wait=wait)
            for name in (b"exclusive", b"shared", b"contended", b"free")
            for shared in (False, True)
            for wait in (False, True)
        ),
        lock.Acquire([b"exclusive", b"free"]),
        WRITE,
        *(semaphore.Acquire(name, leases) for name, leases in ((b"full", 1), (b"half", 2), (b"free", 1))),
    ],
    ids=repr,
)
def test_hint_predicts_what_the_state_machine_does(operation):
    machine = Machine(KINDS)
    [(_, session)] = machine.apply(0, [Command(0, 0, 0, OpenSession(b"n" * 16, 10_000, "client"))]).results
    held = [
        lock.Acquire([b"exclusive"]),
        *(lock.Acquire([name], shared=True) for name in (b"shared", b"contended")),
        lock.Acquire([b"contended"]),
        semaphore.Acquire(b"full", 1),
        semaphore.Acquire(b"half", 2),
    ]
    machine.apply(0, [Command(session, number, 0, each) for number, each in enumerate(held, 1)])
    hint = machine.would_wait(operation)
    assert hint == (machine.apply(0, [Command(session, 9, 0, operation)]).results == [WAITING])
