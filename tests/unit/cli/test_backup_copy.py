"""Copying from a backup into a running cluster: what arrives, what is kept, and crashes at every request."""

import asyncio
import base64
import contextlib
import itertools

import pytest

from raftcoord import Conflict
from raftcoord.backup.contents import BackupContents, Selection
from raftcoord.cli import backup_copy
from raftcoord.cli.backup_copy import FULL, Copier, checkpoint_key
from raftcoord.cli.backup_export import EXPORTERS
from raftcoord.objects.queue.handles.declarations import put_operation
from raftcoord.objects.queue.operations import (
    ALL,
    Ack,
    Claim,
    ClaimMany,
    ClearGroup,
    Close,
    ConfigureTimed,
    Get,
    GroupStep,
    Items,
    ItemsStamped,
    Move,
    Nack,
    Pause,
    Put,
    PutTimed,
    Resume,
    Size,
    Snooze,
    Summarize,
)
from raftcoord.objects.queue.options import OptionMap, TimedOptions, as_map
from raftcoord.objects.queue.stamps import id_in, unstamped
from raftcoord.objects.topic.operations import Publish
from raftcoord.objects.variable.operations import Set, Ttl
from raftcoord.protocol.cluster import SetEpoch
from raftcoord.protocol.values import NAME_BYTES_MAX, pack_name, pack_value, unpack_value
from tests.support.backup_helpers import TAKEN_AT_MS, write_backup
from tests.support.machine_harness import by_leader, snapshot
from tests.support.machine_replica import harness_at

JOBS = pack_name("a/jobs")
NUMBERS = [pack_value(number) for number in range(7)]


class Crash(Exception):
    pass


class Cluster:
    """A state machine that also stands in for the copier's client."""

    def __init__(self, path):
        self.harness, self.path = harness_at(), path
        self.harness.let_pass(5000)
        self.send = self.harness.open().send
        self.after_request = lambda: None

    async def request(self, operation, timeout_s):
        await asyncio.sleep(0)
        response = self.harness.ask(operation) if operation.is_read else self.send(operation)
        self.after_request()
        return response

    def back_up(self, *operations, deletes=True, **facts):
        for operation in operations:
            assert not self.send(operation)[0]
        write_backup(self.path, self.harness.machine, **facts)
        self.contents = BackupContents(str(self.path))
        if deletes:
            self.send(Close(JOBS))

    async def copying(self, **options):
        copier = Copier(self.contents, self, lambda: TAKEN_AT_MS + 1000, **options)
        await copier.copy(self.contents.select(Selection(prefix="a/")))
        return copier.report

    def copy(self, **options):
        report = asyncio.run(self.copying(**options))
        return report.copied, {why: counts.total() for why, counts in report.left_out.items()}

    def drain(self):
        return self.send(Get(JOBS, ALL, wait=False))[1] or []

    @property
    def options(self):
        return self.harness.machine.kind("queues").table[JOBS].options.values


@pytest.fixture
def cluster(tmp_path, monkeypatch):
    monkeypatch.setattr(backup_copy, "BATCH_ITEMS_MAX", 3)
    return Cluster(tmp_path / "store.backup")


def test_copy_keeps_newer_variables_and_dry_run_predicts_it(cluster):
    ttls = {"a/gone": 0, "a/newer": 0, "a/short": 1000, "a/long": 3000, "b/other": 0, ("a", "x"): 0}
    cluster.back_up(
        *(Set(pack_name(name), b"\x01", ttl_ms) for name, ttl_ms in ttls.items()),
        Set(pack_name("a/live"), b"\x01", ephemeral=True),
        Publish(pack_name("a/news"), 9, 99, 0, NUMBERS),
        PutTimed(JOBS, NUMBERS, TimedOptions(maxsize=9)),
    )
    target = Cluster(cluster.path)
    target.contents = cluster.contents
    target.send(Set(pack_name("a/newer"), b"\x02"))
    before, predicted = snapshot(target.harness.machine), target.copy(is_dry_run=True)
    assert snapshot(target.harness.machine) == before
    assert target.copy() == predicted
    assert predicted[0] == {"variable": 2, "queue": 1, "queue item": 7}
    assert sorted(noun for noun, _ in predicted[1]) == ["topic", *["variable"] * 3]
    table = target.harness.machine.kind("variables").table
    values = {unpack_value(key): table[key].value for key in table if key != checkpoint_key(JOBS)}
    assert values == {"a/gone": b"\x01", "a/long": b"\x01", "a/newer": b"\x02"}
    assert target.harness.ask(Ttl(pack_name("a/long")))[1] == 2000


def test_copy_restores_options_labels_and_unacknowledged_items(tmp_path):
    cluster = Cluster(tmp_path / "store.backup")
    options = TimedOptions(4, 10, 1, pack_name("dead"), unused_ttl_ms=60_000)
    cluster.back_up(
        PutTimed(JOBS, NUMBERS[:3], options),
        Get(JOBS, 1),
        Claim(JOBS),
        PutTimed(JOBS, [b"\x03"], key=b"\xa1k", priority=5, headers=b"\x80", once_for_ms=9, ttl_ms=4000),
        PutTimed(JOBS, [b"\x04"], delay_ms=3000, ttl_ms=500),
        PutTimed(JOBS, [b"\x05"], ttl_ms=500),
    )
    assert cluster.copy() == ({"queue": 1, "queue item": 5}, {("queue item", "the TTL has run out"): 1})
    assert cluster.options == as_map(options).values
    assert cluster.harness.ask(Items(JOBS, 9))[1][1] == [
        (b"\x03", 5, b"\x80", b"\xa1k", 0, None, 3000),
        *((value, 0, None, None, 0, None, None) for value in NUMBERS[:3]),
        (b"\x04", 0, None, None, 0, 2000, 2500),
    ]


def test_delayed_items_keep_their_order_when_requests_are_slow(cluster):
    cluster.back_up(PutTimed(JOBS, NUMBERS, delay_ms=60_000))
    clock_ms = itertools.count(TAKEN_AT_MS, 500)  # it advances while the cluster's time stands still
    copier = Copier(cluster.contents, cluster, lambda: next(clock_ms))
    asyncio.run(copier.copy(cluster.contents.select(Selection(prefix="a/"))))
    assert [item[0] for item in cluster.harness.ask(Items(JOBS, 9))[1][1]] == NUMBERS


def check_crash_at_every_request(path):
    for crash_at in itertools.count():
        cluster, consumed, requests = Cluster(path), [], itertools.count()
        cluster.back_up(PutTimed(JOBS, NUMBERS, TimedOptions(9, 10)))

        def consume_and_crash(cluster=cluster, consumed=consumed, requests=requests, crash_at=crash_at):
            consumed += cluster.drain()
            if next(requests) == crash_at:
                raise Crash

        cluster.after_request = consume_and_crash
        with contextlib.suppress(Crash):
            cluster.copy()
            return crash_at
        cluster.copy()
        assert (consumed, cluster.options[:2]) == (NUMBERS, (9, 10))
    raise AssertionError


def test_rerun_after_crash_delivers_each_item_once_while_workers_consume(cluster):
    assert check_crash_at_every_request(cluster.path) > 5


def test_crash_check_rejects_copy_that_forgets_its_checkpoint(cluster, monkeypatch):
    read = Copier._read_checkpoint

    async def forgetful(self, key):
        return (await read(self, key))._replace(done=0)

    monkeypatch.setattr(Copier, "_read_checkpoint", forgetful)
    with pytest.raises(AssertionError):
        check_crash_at_every_request(cluster.path)


def test_concurrent_copies_enqueue_each_item_once(cluster):
    async def both():
        return await asyncio.gather(cluster.copying(), cluster.copying(), return_exceptions=True)

    cluster.back_up(Put(JOBS, NUMBERS))
    assert sum(isinstance(result, Conflict) for result in asyncio.run(both())) == 1
    assert cluster.drain() == NUMBERS


def test_copy_keeps_newer_options_and_resumes_after_full_queue(cluster):
    cluster.back_up(PutTimed(JOBS, NUMBERS, TimedOptions(9, 10)))
    cluster.send(PutTimed(JOBS, [b"\x63"], TimedOptions(maxsize=5)))
    assert cluster.copy()[1]["queue item", FULL] == 3
    assert (cluster.drain(), cluster.options[:2]) == ([b"\x63", *NUMBERS[:4]], (5, 10))
    cluster.copy()
    assert cluster.drain() == NUMBERS[4:]


@pytest.mark.parametrize("labels", [{}, {"priority": 9}, {"ttl_ms": 9000}, {"delay_ms": 9000}])
def test_copy_leaves_surviving_queue_alone(cluster, labels):
    cluster.back_up(PutTimed(JOBS, NUMBERS[:1], **labels), deletes=False)
    assert not cluster.copy(attempt=2)[0]


@pytest.mark.parametrize("is_dry_run", [False, True])
@pytest.mark.parametrize("non_empty", [None, "skip", "append"])
@pytest.mark.parametrize(
    ("since_backup", "is_skipped_by_default"),
    [
        ([], True),
        ([Claim(JOBS)], False),
        ([Get(JOBS, 1)], False),
        ([Close(JOBS), Put(JOBS, NUMBERS)], False),
        ([Close(JOBS), PutTimed(JOBS, NUMBERS, delay_ms=9000)], False),
    ],
)
def test_non_empty_queue_follows_choice(cluster, since_backup, is_skipped_by_default, non_empty, is_dry_run):
    cluster.back_up(Put(JOBS, [b"\x63"]), deletes=False)
    for operation in since_backup:
        cluster.send(operation)
    before = cluster.harness.ask(Size(JOBS))[1]
    report = asyncio.run(cluster.copying(non_empty=non_empty, is_dry_run=is_dry_run))
    appends = non_empty == "append" if non_empty else not is_skipped_by_default
    assert report.copied["queue item"] == appends
    assert cluster.harness.ask(Size(JOBS))[1] - before == (appends and not is_dry_run)
    assert bool(report.mixed) == (appends and non_empty is None)


@pytest.mark.parametrize("non_empty", [None, "skip", "append"])
@pytest.mark.parametrize("crash_at", range(6))
def test_interrupted_copy_of_paused_queue_delivers_nothing_until_resumed(cluster, crash_at, non_empty):
    cluster.back_up(Pause(JOBS), Put(JOBS, NUMBERS))
    requests = itertools.count()

    def consume_and_crash():
        assert not cluster.drain()
        if next(requests) == crash_at:
            raise Crash

    cluster.after_request = consume_and_crash
    with pytest.raises(Crash):
        cluster.copy(non_empty=non_empty)
    cluster.copy(non_empty=non_empty)
    cluster.after_request = lambda: None
    cluster.send(Resume(JOBS))
    cluster.copy(non_empty=non_empty)
    assert cluster.drain() == NUMBERS


def test_pause_spares_dry_run_and_queue_that_receives_nothing(cluster):
    cluster.back_up(Pause(JOBS))
    assert next(EXPORTERS["queues"](cluster.contents, JOBS))["paused"]
    assert asyncio.run(cluster.copying(is_dry_run=True)).paused == [JOBS]
    cluster.send(Put(JOBS, NUMBERS))
    cluster.copy()
    assert cluster.drain() == NUMBERS


def test_only_higher_attempt_copies_items_again(cluster):
    cluster.back_up(Put(JOBS, NUMBERS))
    cluster.copy()
    cluster.back_up(index=71)
    for attempt, expected in ((1, []), (2, NUMBERS), (2, []), (1, [])):
        cluster.copy(attempt=attempt)
        assert cluster.drain() == expected


def test_copy_splits_items_that_exceed_one_transaction(tmp_path):
    cluster = Cluster(tmp_path / "store.backup")
    cluster.back_up(*(Put(JOBS, [b"\x01"], key=pack_name(number)) for number in range(70)))
    cluster.send(Put(JOBS, [b"\x02"], key=pack_name(0)))
    assert cluster.copy()[0]["queue item"] == 69
    assert len(cluster.drain()) == 70


def test_checkpoints_of_long_names_are_valid_and_distinct():
    names = ("ü" * (NAME_BYTES_MAX // 2 - 2) + end for end in "ab")
    assert len({checkpoint_key(pack_name(name)) for name in names}) == 2


@pytest.mark.parametrize("blob", [*map(pack_value, (b"x", (1,), {1: 2}, float("nan"))), b"\x92"])
def test_export_adds_stored_bytes_if_json_is_inexact(cluster, blob):
    cluster.back_up(ConfigureTimed(JOBS, TimedOptions(maxsize=9)), Put(JOBS, [b"\x01", blob]))
    queue, exact, inexact = EXPORTERS["queues"](cluster.contents, JOBS)
    assert queue == {"kind": "queue", "name": "a/jobs", "options": {"maxsize": 9}}
    assert exact == {"kind": "item", "name": "a/jobs", "value": 1, "job_id": exact["job_id"]}
    assert base64.b64decode(inexact["value_msgpack"]) == blob


def test_export_shows_job_ids_and_copy_gives_new_ones(cluster):
    def stored():
        return [item[0] for item in cluster.harness.ask(ItemsStamped(JOBS, 9))[1]["items"]]

    cluster.harness.apply(by_leader(SetEpoch(10**12, after_outage=False)))
    cluster.send(Put(JOBS, NUMBERS[:3]))
    cluster.send(Put(JOBS, NUMBERS[3:4], delay_ms=10**6))
    job_ids = list(map(id_in, stored()))
    cluster.back_up(Claim(JOBS), Get(JOBS, 1))
    _, *items = EXPORTERS["queues"](cluster.contents, JOBS)
    assert [(item["value"], item["job_id"], item["enqueued_at_ms"]) for item in items] == [
        (number, job_id, 10**12 + 5000) for number, job_id in enumerate(job_ids)
    ]
    cluster.copy()
    assert list(map(unstamped, stored())) == NUMBERS[:4]
    assert len({*job_ids, *map(id_in, stored())} - {None}) == 8


def test_copy_keeps_the_order_of_groups_and_their_dead_letters_free(tmp_path, monkeypatch):
    monkeypatch.setattr(backup_copy, "BATCH_ITEMS_MAX", 2)
    cluster, dead = Cluster(tmp_path / "store.backup"), pack_name("a/dead")
    options = OptionMap(deliveries_max=2, dead_letters=dead, group_limit=1)
    cluster.send(put_operation(JOBS, NUMBERS[6:], options, group="g", delay=0.5))  # due before the copy
    cluster.send(put_operation(JOBS, NUMBERS[:6], options, group="g"))
    for delay_ms in (0, 0, 0, 0, 60_000):  # two dead letters and a retry
        cluster.send(Nack(JOBS, cluster.send(Claim(JOBS))[1][0], delay_ms))
    cluster.back_up(Close(pack_name("a/other")))
    cluster.send(Close(dead))
    assert cluster.copy() == ({"queue": 2, "queue item": 7}, {})
    assert cluster.options == options.values
    assert cluster.harness.ask(Summarize(dead))[1].ready == 2
    assert cluster.send(Move(dead, JOBS, 9))[1] == 2
    for value in [*NUMBERS[2:], *NUMBERS[:2]]:
        ((_, fence, claimed, *_),) = cluster.send(ClaimMany([JOBS], 9, []))[1]
        assert claimed == value
        cluster.send(Ack(JOBS, fence))


@pytest.mark.parametrize("group", [None, "g"])
def test_dead_letters_with_one_key_are_exported_and_copied_with_it(tmp_path, group):
    cluster, dead = Cluster(tmp_path / "store.backup"), pack_name("a/dead")
    for value in NUMBERS[:2]:
        options = OptionMap(deliveries_max=1, dead_letters=dead)
        cluster.send(put_operation(JOBS, [value], options, key="k", once_for=60, group=group))
        cluster.send(Nack(JOBS, cluster.send(Claim(JOBS))[1][0], 0))
    cluster.back_up()
    _, *records = EXPORTERS["queues"](cluster.contents, dead)
    assert [(each["key"], each["once_for_ms"], each.get("group")) for each in records] == [
        ("k", 60_000, group)
    ] * 2
    cluster.send(Close(dead))
    assert cluster.copy() == ({"queue": 2, "queue item": 2}, {})
    assert cluster.send(Move(dead, JOBS, 9))[1] == 2
    for value in NUMBERS[:2]:
        _, (fence, claimed, _) = cluster.send(Claim(JOBS))
        assert claimed == value
        cluster.send(Ack(JOBS, fence))
    assert cluster.send(Put(JOBS, NUMBERS[:1], key=pack_name("k")))[1] == 0


def test_copy_takes_crashed_and_snoozed_items_but_not_those_of_a_cleared_group(tmp_path):
    cluster = Cluster(tmp_path / "store.backup")
    for value, group in zip(NUMBERS, [None, "snoozed", "cleared"], strict=False):
        cluster.send(put_operation(JOBS, [value], None, group=group))
    (worker := cluster.harness.open()).send(Claim(JOBS))
    cluster.harness.expire(worker)
    fences = [cluster.send(Claim(JOBS))[1][0] for _ in range(3)]
    cluster.back_up(Snooze(JOBS, fences[1], 60_000), ClearGroup(JOBS, GroupStep(b"cleared")))
    _, *records = EXPORTERS["queues"](cluster.contents, JOBS)
    assert [(each["value"], each.get("group")) for each in records] == [(0, None), (1, "snoozed")]
    assert cluster.copy() == ({"queue": 1, "queue item": 2}, {})
