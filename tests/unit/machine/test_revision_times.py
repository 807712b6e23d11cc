"""Mapping revisions to the time at which they were issued: the table is small and never errs late."""

from raftcoord.machine.revision_times import SAMPLES_MAX, RevisionTimes
from raftcoord.objects.lock import operations as lock
from raftcoord.objects.store.operations import Entry, List
from raftcoord.objects.variable import operations as variable
from raftcoord.protocol.cluster import RaiseVersion
from tests.support.machine_harness import Harness, by_leader

V = b"\x01"
YEAR_S = 365 * 24 * 3600


def test_revision_time_estimate_is_never_late_and_samples_stay_bounded() -> None:
    moments, given = RevisionTimes(), dict[int, int]()
    now_ms = number = 0
    step_ms = 40
    while now_ms < 10 * YEAR_S * 1000:
        if now_ms >= moments.next_ms:
            moments.record(number, now_ms)
        number += 1
        given[number] = now_ms
        now_ms += step_ms
        step_ms = min(step_ms + step_ms // 200 + 1, 24 * 3_600_000)  # increasingly long pauses
    assert len(moments) <= SAMPLES_MAX
    late = [moments.time_of_ms(one) for one in given]
    for found_ms, given_ms in zip(late, given.values(), strict=True):
        assert 0 <= given_ms - found_ms <= 1000 + (now_ms - given_ms) / 16
    copy = RevisionTimes(0, *moments.fields())
    assert [copy.time_of_ms(one) for one in given] == late


def test_revision_time_samples_stay_bounded_under_constant_load() -> None:
    moments = RevisionTimes()
    for second in range(50_000):
        moments.record(10 * second, 1000 * second)
    assert len(moments) <= SAMPLES_MAX
    assert moments.time_of_ms(499_985) == 49_998_000
    assert 19_000_000 <= (moments.time_of_ms(200_005) or 0) <= 20_000_000


def entries(harness: Harness) -> dict[str, Entry]:
    _, payload = harness.machine.query(List(None, "", None, "", 10)) or (0, None)
    return {entry.kind: entry for entry in payload[2]}


def test_listing_reports_time_since_change_and_wait_duration() -> None:
    harness = Harness()
    client, other = harness.open(), harness.open()
    client.send(variable.Set(b"\xa1a", V))
    assert entries(harness)["variables"].changed_ms_ago is None, "not tracked at cluster version 1"
    harness.apply(by_leader(RaiseVersion(2, "0.2.0")))
    harness.let_pass(5000)
    client.send(variable.Set(b"\xa1a", V))
    client.send(lock.Acquire([b"\xa1l"]))
    harness.let_pass(7000)
    other.send(lock.Acquire([b"\xa1l"]))
    harness.let_pass(3000)
    for _ in range(2):
        found = entries(harness)
        assert 10_000 <= (found["variables"].changed_ms_ago or 0) <= 11_100
        assert (found["variables"].waits_for_ms, found["locks"].waits_for_ms) == (None, 3000)
        harness.restore()
    harness.machine.clock = lambda: harness.machine.now_ms + 60_000  # no writes in the meantime
    assert entries(harness)["locks"].waits_for_ms == 63_000
