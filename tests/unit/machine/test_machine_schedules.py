"""Schedules: a run that the leader logs takes effect once, and only if what the leader observed still
holds.
"""

import random
from typing import Any

import pytest

from raftcoord.objects.queue.operations import (
    Claim,
    Close,
    Configure,
    Get,
    Items,
    ItemsStamped,
    Move,
    Nack,
    Put,
    Reason,
    Reject,
    Size,
    Snooze,
)
from raftcoord.objects.queue.options import Options
from raftcoord.objects.queue.stamps import id_in, unstamped
from raftcoord.objects.schedule import fired, state
from raftcoord.objects.schedule.operations import (
    ALL,
    LAST,
    Definition,
    Keep,
    Look,
    Remove,
    Run,
    TakeTurns,
    Turn,
    item_of,
)
from raftcoord.objects.store.operations import Commit, Is
from raftcoord.objects.variable.operations import Get as Read
from raftcoord.objects.variable.operations import Set
from raftcoord.protocol.cluster import RaiseVersion
from raftcoord.protocol.errors import Code
from raftcoord.protocol.quota import QuotaState, SetFullness
from raftcoord.protocol.values import pack_value, unpack_value
from raftcoord.protocol.versions import JOB_IDS_SINCE
from tests.support.machine_harness import Client, Harness, by_leader

NAME, JOBS = b"\xa4tick", b"\xa4jobs"
BEGIN = 1_790_000_000_000


class Cluster(Harness):
    """A cluster in which the test decides what the leader logs."""

    def __init__(self, version: int) -> None:
        super().__init__()
        self.apply(by_leader(RaiseVersion(version, "")))

    def take(self, *times_ms: int, seen_ms: int, last_ms: int = 0, now_ms: int = 0, missed: int = 0) -> Code:
        """Log a `Turn` with one item per scheduled time."""
        last_ms = last_ms or times_ms[-1]
        times = self.machine.schedules.table[NAME].definition.times
        turn = Turn(NAME, times, seen_ms, list(times_ms), last_ms, last_ms + 1000, missed)
        applied = self.apply(by_leader(TakeTurns([turn], now_ms or last_ms, 0)))
        code, payload = applied.results[0]
        assert code == Code.OK
        return Code(payload[0])

    def taken(self, client: Client) -> list[int]:
        """Return the scheduled times of all items, in milliseconds since `BEGIN`."""
        _, blobs = client.send(Get(JOBS, -1))
        return [round(unpack_value(blob)["due"].timestamp() * 1000) - BEGIN for blob in blobs]

    @property
    def waiting(self) -> int:
        return int(self.machine.query(Size(JOBS))[1])  # type: ignore[index]


def definition(missed: int = ALL, times: str = "every 1000", **more: Any) -> Definition:
    return Definition(JOBS, times, missed, NAME, b"\xa1k", **more)


@pytest.fixture(params=[3, 4, 5])
def cluster(request: pytest.FixtureRequest) -> Cluster:
    return Cluster(request.param)


version_3 = pytest.mark.parametrize("cluster", [3], indirect=True)
since_version_4 = pytest.mark.parametrize("cluster", [4, 5], indirect=True)
version_5 = pytest.mark.parametrize("cluster", [5], indirect=True)


@pytest.fixture
def client(cluster: Cluster) -> Client:
    return cluster.open()


def test_scheduled_item_carries_schedule_name_and_due_time_in_headers(
    cluster: Cluster, client: Client
) -> None:
    client.send(Keep(NAME, definition(item=b"\x01", priority=3, title="tick")))
    assert cluster.take(BEGIN, BEGIN + 1500, seen_ms=0) == Code.OK
    _, (_, items) = cluster.ask(Items(JOBS, 10))
    assert [(item.priority, unpack_value(item.headers)) for item in items] == [
        (3, {"schedule": "tick", "due": "2026-09-21T14:13:20+00:00"}),
        (3, {"schedule": "tick", "due": "2026-09-21T14:13:21.500000+00:00"}),
    ]


def test_schedule_with_missed_last_enqueues_only_latest_run(cluster: Cluster, client: Client) -> None:
    client.send(Keep(NAME, definition(LAST)))
    assert cluster.take(BEGIN, BEGIN + 1000, seen_ms=0) == Code.OK
    assert (cluster.taken(client), cluster.machine.schedules.missed) == ([1000], 1)


def test_scheduled_run_logged_repeatedly_is_enqueued_once(cluster: Cluster, client: Client) -> None:
    client.send(Keep(NAME, definition()))
    cluster.take(seen_ms=0, last_ms=BEGIN)
    for _ in range(3):  # logged by successive leaders
        assert cluster.take(BEGIN + 1000, BEGIN + 2000, seen_ms=BEGIN) == Code.OK
    assert cluster.waiting == 2
    cluster.restore()
    cluster.take(BEGIN + 1000, BEGIN + 2000, seen_ms=BEGIN)
    assert cluster.waiting == 2


def test_in_flight_scheduled_run_is_dropped_after_redefinition(cluster: Cluster, client: Client) -> None:
    client.send(Keep(NAME, definition()))
    cluster.take(seen_ms=0, last_ms=BEGIN)
    client.send(Keep(NAME, definition(times="every 5000")))
    turn = Turn(NAME, "every 1000", BEGIN, [BEGIN + 1000], BEGIN + 1000, BEGIN + 2000)
    cluster.apply(by_leader(TakeTurns([turn], BEGIN + 1000, 0)))
    assert cluster.waiting == 0
    assert cluster.machine.query(Look(NAME))[1][2:4] == [0, 0]  # type: ignore[index]  # it restarts


def test_full_store_or_queue_does_not_advance_schedule(cluster: Cluster, client: Client) -> None:
    client.send(Configure(JOBS, Options(maxsize=1)))
    client.send(Keep(NAME, definition()))
    cluster.take(seen_ms=0, last_ms=BEGIN)
    cluster.apply(by_leader(SetFullness(QuotaState.FULL)))
    assert cluster.take(BEGIN + 1000, seen_ms=BEGIN) == Code.STORE_FULL
    cluster.apply(by_leader(SetFullness(QuotaState.HAS_ROOM)))
    assert cluster.take(BEGIN + 1000, seen_ms=BEGIN) == Code.OK
    assert cluster.take(BEGIN + 2000, seen_ms=BEGIN + 1000) == Code.FULL
    client.send(Get(JOBS, 1))
    assert cluster.take(BEGIN + 2000, seen_ms=BEGIN + 1000) == Code.OK
    assert cluster.taken(client) == [2000]


def test_unconsumed_scheduled_item_makes_later_runs_count_as_missed(cluster: Cluster, client: Client) -> None:
    client.send(Keep(NAME, definition(LAST)))
    cluster.take(seen_ms=0, last_ms=BEGIN)
    for number in range(5):
        assert cluster.take(BEGIN + 1000 * (number + 1), seen_ms=BEGIN + 1000 * number) == Code.OK
    assert cluster.waiting == 1
    assert cluster.machine.query(Look(NAME))[1][4] == 4  # type: ignore[index]  # missed


@version_3
def test_schedule_shares_position_with_legacy_clients(cluster: Cluster, client: Client) -> None:
    client.send(Set(NAME, pack_value(BEGIN)))  # the position before the upgrade
    client.send(Run(NAME, definition()))
    assert cluster.take(BEGIN + 1000, seen_ms=BEGIN) == Code.OK
    code, answer = client.send(Read(NAME, wait=False))
    assert code == Code.OK
    value, revision = answer
    assert value == pack_value(BEGIN + 1000)
    # A legacy client commits the next run first.
    assert client.send(Commit([Is(NAME, revision)], [Set(NAME, pack_value(BEGIN + 2000))]))[0] == Code.OK
    assert cluster.take(BEGIN + 2000, BEGIN + 3000, seen_ms=BEGIN + 1000) == Code.OK
    assert cluster.taken(client) == [1000, 3000]


@version_3
def test_schedule_position_from_wrong_clock_is_reset(cluster: Cluster, client: Client) -> None:
    client.send(Set(NAME, pack_value(BEGIN + 86_400_000)))
    client.send(Run(NAME, definition()))
    cluster.take(seen_ms=BEGIN + 86_400_000, last_ms=BEGIN, now_ms=BEGIN)
    assert cluster.take(BEGIN + 1000, seen_ms=BEGIN) == Code.OK
    assert cluster.waiting == 1
    assert client.send(Read(NAME, wait=False))[1][0] == pack_value(BEGIN + 1000)


@pytest.mark.parametrize("value", ["text", 100, None])
def test_schedule_leaves_unrelated_variable_with_same_name_unchanged(
    cluster: Cluster, client: Client, value: Any
) -> None:
    client.send(Set(NAME, pack_value(value)))
    client.send(Keep(NAME, definition()))
    cluster.take(seen_ms=0, last_ms=BEGIN)
    assert cluster.take(BEGIN + 1000, seen_ms=BEGIN) == Code.OK
    client.send(Remove(NAME))
    assert client.send(Read(NAME, wait=False))[1][0] == pack_value(value)


def test_removing_schedule_deletes_all_its_state(cluster: Cluster, client: Client) -> None:
    client.send(Keep(NAME, definition()))
    cluster.take(seen_ms=0, last_ms=BEGIN)
    assert client.send(Remove(NAME)) == (Code.OK, True)
    assert client.send(Remove(NAME)) == (Code.OK, False)
    assert client.send(Read(NAME, wait=False))[0] == Code.UNSET
    assert cluster.machine.counts()["schedules"] == 0


def test_schedule_size_accounting_matches_snapshot_restore(cluster: Cluster, client: Client) -> None:
    other = cluster.open()
    for step in (
        lambda: client.send(Keep(NAME, definition())),
        lambda: cluster.take(seen_ms=0, last_ms=BEGIN),
        lambda: client.send(Keep(NAME, definition(LAST, "every 12345", item=b"\xa3abc"))),
        lambda: other.send(Run(NAME, definition())),
        lambda: client.send(Remove(NAME)),
        lambda: cluster.expire(other),
    ):
        step()
        counted = cluster.machine.store_bytes
        cluster.restore()
        assert cluster.machine.store_bytes == counted


def test_schedule_recreates_closed_queue_with_its_options(cluster: Cluster, client: Client) -> None:
    client.send(Keep(NAME, definition(options=Options(maxsize=1, yields=True))))
    cluster.take(seen_ms=0, last_ms=BEGIN)
    cluster.take(BEGIN + 1000, seen_ms=BEGIN)
    client.send(Close(JOBS))
    assert cluster.take(BEGIN + 2000, seen_ms=BEGIN + 1000) == Code.OK
    assert cluster.take(BEGIN + 3000, seen_ms=BEGIN + 2000) == Code.FULL


def test_newest_live_client_definition_of_schedule_wins(cluster: Cluster) -> None:
    old, new = cluster.open(), cluster.open()
    old.send(Run(NAME, definition(times="every 1000")))
    new.send(Run(NAME, definition(times="every 2000")))
    assert cluster.machine.query(Look(NAME))[1][0][1] == "every 2000"  # type: ignore[index]
    cluster.expire(old)
    assert cluster.machine.query(Look(NAME))[1][0][1] == "every 2000"  # type: ignore[index]
    again = cluster.open()
    again.send(Run(NAME, definition(times="every 1000")))
    cluster.expire(again)
    assert cluster.machine.query(Look(NAME))[1][0][1] == "every 2000"  # type: ignore[index]


def test_item_awaiting_retry_blocks_scheduled_runs_only_in_version_3(
    cluster: Cluster, client: Client
) -> None:
    client.send(Keep(NAME, definition(LAST)))
    cluster.take(BEGIN, seen_ms=0)
    _, (fence, *_) = client.send(Claim(JOBS))
    client.send(Nack(JOBS, fence, 60_000))
    cluster.restore()
    cluster.take(BEGIN + 1000, seen_ms=BEGIN)
    cluster.take(BEGIN + 2000, seen_ms=BEGIN + 1000)
    assert cluster.taken(client) == ([] if cluster.machine.version == 3 else [1000])


@pytest.mark.parametrize("cluster", [10], indirect=True)
@pytest.mark.parametrize("is_snoozed", [True, False])
def test_snoozed_item_or_requeued_dead_letter_holds_back_scheduled_runs(cluster, client, is_snoozed):
    client.send(Configure(JOBS, Options(dead_letters=b"\xa4dead")))
    client.send(Keep(NAME, definition(LAST)))
    cluster.take(BEGIN, seen_ms=0)
    _, (fence, *_) = client.send(Claim(JOBS))
    if is_snoozed:
        client.send(Snooze(JOBS, fence, 60_000))
    else:
        client.send(Reject(JOBS, fence, Reason()))
        client.send(Move(b"\xa4dead", JOBS, 1))
    cluster.restore()
    cluster.take(BEGIN + 1000, seen_ms=BEGIN)
    assert (cluster.waiting, cluster.machine.schedules.missed) == (1, 1)


def test_schedule_backlog_counts_only_own_items_since_version_4(
    cluster: Cluster, client: Client, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(state, "QUEUED_MAX", 2)
    client.send(Put(JOBS, [b"\x01"] * 2, delay_ms=60_000))
    client.send(Keep(NAME, definition()))
    if cluster.machine.version == 3:
        assert cluster.take(BEGIN, seen_ms=0) == Code.FULL
    else:
        assert cluster.take(BEGIN, BEGIN + 1000, seen_ms=0) == Code.OK
        assert cluster.take(BEGIN + 2000, seen_ms=BEGIN + 1000) == Code.FULL


@since_version_4
def test_schedule_enqueues_one_item_ahead_of_blocked_producers(cluster: Cluster, client: Client) -> None:
    client.send(Put(JOBS, [b"\x01"], Options(maxsize=1)))
    assert cluster.open().send(Put(JOBS, [b"\x02"]))[0] == Code.WAITING
    client.send(Keep(NAME, definition()))
    assert cluster.take(BEGIN, BEGIN + 1000, seen_ms=0) == Code.FULL
    assert cluster.take(BEGIN, seen_ms=0) == Code.OK
    assert cluster.take(BEGIN + 1000, seen_ms=BEGIN) == Code.FULL
    values = [client.send(Get(JOBS, 1))[1][0] for _ in range(3)]
    assert values == [b"\x01", item_of(definition(), BEGIN), b"\x02"]


@pytest.mark.parametrize("is_ahead_of_producer", [False, True])
def test_scheduled_item_gets_a_job_id(is_ahead_of_producer: bool) -> None:
    cluster = Cluster(JOB_IDS_SINCE)
    client = cluster.open()
    client.send(Put(JOBS, [b"\x01"], Options(maxsize=1 if is_ahead_of_producer else 0)))
    cluster.open().send(Put(JOBS, [b"\x02"]))
    client.send(Keep(NAME, definition()))
    assert cluster.take(BEGIN, seen_ms=0) == Code.OK
    cluster.restore()
    values = [item[0] for item in cluster.ask(ItemsStamped(JOBS, 9))[1]["items"]]
    assert unstamped(values[-1]) == item_of(definition(), BEGIN)
    assert len(set(map(id_in, values)) - {None}) == len(values)


@since_version_4
def test_fired_run_history_survives_snapshot_in_bounded_space(cluster: Cluster, client: Client) -> None:
    client.send(Keep(NAME, definition()))
    times_ms = [BEGIN + 1000 * number for number in (*range(20), 5000)]
    for seen_ms, due_ms in zip([0, *times_ms], times_ms, strict=False):
        cluster.take(due_ms, seen_ms=seen_ms, missed=max(0, due_ms - seen_ms - 1000) // 1000 * bool(seen_ms))
    counted = cluster.machine.store_bytes
    cluster.restore()
    assert cluster.machine.store_bytes == counted
    assert len(cluster.machine.schedules.table[NAME].fired) < 10
    cluster.taken(client)
    cluster.take(seen_ms=times_ms[-1], last_ms=BEGIN)
    cluster.take(BEGIN + 7000, BEGIN + 20_000, times_ms[-1], seen_ms=BEGIN)
    assert cluster.taken(client) == [20_000]


@since_version_4
@pytest.mark.parametrize("operation", [Keep, Run])
def test_schedule_does_not_use_same_name_variable_since_version_4(
    cluster: Cluster, client: Client, operation: Any
) -> None:
    client.send(operation(NAME, definition()))
    cluster.take(BEGIN, seen_ms=0)
    assert client.send(Read(NAME, wait=False))[0] == Code.UNSET
    client.send(Set(NAME, pack_value(BEGIN)))  # a worker notes the run that it has processed
    cluster.restore()
    cluster.take(BEGIN + 1000, seen_ms=BEGIN)
    assert client.send(Read(NAME, wait=False))[1][0] == pack_value(BEGIN)
    client.send(Set(NAME, pack_value(BEGIN + 1000)))
    client.send(Remove(NAME))
    assert client.send(Read(NAME, wait=False))[1][0] == pack_value(BEGIN + 1000)


def run_as_release_0_2(client: Client) -> Code:
    """Enqueue the run after the time in the variable."""
    value, revision = client.send(Read(NAME, wait=False))[1]
    due_ms = unpack_value(value) + 1000
    changes: list[Any] = [
        Set(NAME, pack_value(due_ms)),
        Put(JOBS, [item_of(definition(), due_ms)], wait=False),
    ]
    return Code(client.send(Commit([Is(NAME, revision)], changes))[0])


@since_version_4
@pytest.mark.parametrize("start_ms", [BEGIN - 1000, BEGIN + 5000])
def test_release_0_2_client_joins_schedule_without_gap_or_duplicate(
    cluster: Cluster, client: Client, start_ms: int
) -> None:
    client.send(Keep(NAME, definition()))
    cluster.take(BEGIN, seen_ms=0)
    client.send(Set(NAME, pack_value(start_ms)))
    assert [run_as_release_0_2(client) for _ in range(2)] == [Code.CONFLICT, Code.OK]
    cluster.take(BEGIN + 1000, seen_ms=BEGIN)  # the leader was slower
    cluster.take(BEGIN + 2000, seen_ms=BEGIN + 1000)
    assert run_as_release_0_2(client) == Code.OK
    assert cluster.taken(client) == [0, 1000, 2000, 3000]
    client.send(Remove(NAME))
    assert client.send(Read(NAME, wait=False))[0] == Code.UNSET


@version_3
def test_schedule_updates_legacy_marker_until_user_writes_variable(cluster: Cluster, client: Client) -> None:
    client.send(Keep(NAME, definition()))
    cluster.take(BEGIN, seen_ms=0)
    cluster.apply(by_leader(RaiseVersion(4, "")))
    cluster.take(BEGIN + 1000, seen_ms=BEGIN)
    assert client.send(Read(NAME, wait=False))[1][0] == pack_value(BEGIN + 1000)
    client.send(Set(NAME, pack_value(BEGIN + 1)))
    cluster.take(BEGIN + 2000, seen_ms=BEGIN + 1000)
    assert client.send(Read(NAME, wait=False))[1][0] == pack_value(BEGIN + 1)


def jump_to(cluster: Cluster, second: int) -> None:
    """Log what a leader logs for `missed="last"` when its clock shows this second after `BEGIN`."""
    seen_ms, due_ms = cluster.machine.schedules.table[NAME].last_ms, BEGIN + 1000 * second
    if not 0 < seen_ms < due_ms:
        cluster.take(seen_ms=seen_ms, last_ms=due_ms - 1000)
        seen_ms = due_ms - 1000
    cluster.take(due_ms, seen_ms=seen_ms, missed=(due_ms - seen_ms) // 1000 - 1)


@since_version_4
def test_schedule_redefinition_clears_fired_run_history(cluster: Cluster, client: Client) -> None:
    client.send(Keep(NAME, definition(times="every 2000")))
    cluster.take(BEGIN, BEGIN + 2000, seen_ms=0)
    cluster.taken(client)
    client.send(Keep(NAME, definition()))
    jump_to(cluster, 1)  # the clock was set back meanwhile
    assert cluster.taken(client) == [1000]


@pytest.mark.parametrize(("cluster", "expected"), [(4, []), (5, [1])], indirect=["cluster"])
@pytest.mark.parametrize(
    ("before", "ahead"),
    [
        (range(-100 * 3600, 0, 3600), [600]),
        ((), range(86_400, 86_700, 3)),
        (range(10**7, 10**8, 10**7), [600]),
    ],
    ids=["after many outages", "with many small gaps while ahead", "after many jumps far ahead"],
)
def test_scheduled_runs_skipped_by_clock_jump_fire_later_since_version_5(
    cluster: Cluster, client: Client, expected: list[int], before: range, ahead: list[int]
) -> None:
    client.send(Keep(NAME, definition()))
    for second in (*before, 0, *ahead):
        jump_to(cluster, second)
    cluster.taken(client)
    cluster.restore()
    jump_to(cluster, 1)
    is_largest_gap = not before  # which version 4 keeps too
    assert cluster.taken(client) == [1000 * second for second in ([1] if is_largest_gap else expected)]


@version_5
def test_scheduled_run_skipped_for_backlog_is_not_recorded_as_fired(cluster: Cluster, client: Client) -> None:
    client.send(Keep(NAME, definition(LAST)))
    for second in (0, 1):
        jump_to(cluster, second)
    assert cluster.taken(client) == [0]
    jump_to(cluster, 2)
    assert cluster.taken(client) == [2000]
    jump_to(cluster, 1)
    assert cluster.taken(client) == [1000]


@version_5
def test_scheduled_run_fired_by_release_0_2_client_is_not_repeated(cluster: Cluster, client: Client) -> None:
    client.send(Keep(NAME, definition()))
    jump_to(cluster, 0)
    client.send(Set(NAME, pack_value(BEGIN)))
    assert [run_as_release_0_2(client) for _ in range(2)] == [Code.OK, Code.OK]
    for second in (3, 0, 1, 2, 3, 4):
        jump_to(cluster, second)
    assert cluster.taken(client) == [0, 1000, 2000, 3000, 4000]
    assert cluster.machine.schedules.missed == 0


@since_version_4
@pytest.mark.parametrize("seed", range(5))
def test_scheduled_run_fires_once_or_counts_as_missed_under_clock_jumps(
    cluster: Cluster, client: Client, seed: int
) -> None:
    rng, second, enqueued, dropped = random.Random(seed), 0, set[int](), 0
    client.send(Keep(NAME, definition()))
    for step in range(400):
        if step == 100:
            cluster.apply(by_leader(RaiseVersion(5, "")))
        schedule = cluster.machine.schedules.table[NAME]
        jump = rng.choice((1, 1, 1, 2, 9, 40, -7, -30))
        second, missed = second + jump, schedule.missed + max(0, jump - 1)
        jump_to(cluster, second)
        items = [cluster.taken(client)[0]] if cluster.waiting else []
        assert enqueued.isdisjoint(items)
        enqueued.update(items)
        if step >= 100 and 1000 * second not in enqueued:
            dropped += 1
            assert schedule.missed == missed + 1
        assert len(schedule.fired) <= fired.RANGES_MAX
        if step % 20 == 0:
            counted = cluster.machine.store_bytes
            cluster.restore()
            assert cluster.machine.store_bytes == counted
    assert dropped, "the record never reached its bound"
