"""Prefix quotas in the state machine. The simulation and the model tests compare the sums with a recount."""

import sys
from collections import defaultdict
from functools import reduce
from itertools import combinations
from types import SimpleNamespace

import pytest
from hypothesis import given
from hypothesis import strategies as st

from raftcoord.machine import prefix_quotas
from raftcoord.machine.auth_observe import ObserveMode
from raftcoord.machine.deadlines import Deadlines
from raftcoord.machine.sizes import OBJECT_BYTES
from raftcoord.machine.tokens import Tokens
from raftcoord.objects.event import operations as event
from raftcoord.objects.lock.operations import Acquire, Release
from raftcoord.objects.queue import operations as queue
from raftcoord.objects.store.operations import Commit, UseReserve
from raftcoord.objects.topic.operations import Read
from raftcoord.objects.variable.operations import Delete, Get, Set
from raftcoord.protocol.authorization import Access, ObserveAccess, SetAccess
from raftcoord.protocol.cluster import RaiseVersion
from raftcoord.protocol.errors import Code
from raftcoord.protocol.operation import Operation
from raftcoord.protocol.prefixes import share_top_prefix, top_prefix_of
from raftcoord.protocol.quota import SetPrefixQuota
from raftcoord.protocol.requests import Command
from raftcoord.protocol.values import pack_name
from simulator.checks.prefix_recount import prefix_of
from tests.support.machine_harness import Harness, by_leader, restored, snapshot

QUOTA_BYTES = 100_000
INSIDE, OUTSIDE = pack_name("a/x"), pack_name("ab/x")
REFUSED = (Code.STORE_FULL, "the prefix 'a/' is over its quota")


class Store(Harness):
    """A store with a quota on "a/", which `fill` fills with variables of 1 % each."""

    def __init__(self):
        super().__init__()
        self.apply(by_leader(RaiseVersion(6, "0.6.0")))
        self.client = self.open()
        self.send = self.client.send
        self.set_quota(QUOTA_BYTES)
        self.percent = 0

    def set_quota(self, bytes_max, prefix="a/"):
        return self.apply(by_leader(SetPrefixQuota(prefix, bytes_max))).results[0]

    def send_batch(self, operations):
        first, self.client.sequence = self.client.sequence + 1, self.client.sequence + len(operations)
        self.apply(*(Command(self.client.session, n, 0, each) for n, each in enumerate(operations, first)))

    def fill(self, percent):
        names = [pack_name(f"a/{number:03}") for number in range(200)]
        value = b"x" * (QUOTA_BYTES // 100 - OBJECT_BYTES - len(names[0]))
        self.send_batch([Set(name, value) for name in names[self.percent : percent]])
        self.send_batch([Delete(name) for name in names[percent : self.percent]])
        self.percent = percent

    @property
    def usage(self):
        (row,) = self.machine.prefixes.usage(largest=0)
        return row


@pytest.fixture
def store():
    return Store()


@pytest.mark.parametrize("restores", [False, True])
def test_prefix_has_the_thresholds_and_hysteresis_of_the_store(store, restores):
    steps = {99: "ok", 100: "full", 91: "full", 89: "ok", 95: "ok", 125: "overfull", 111: "overfull"}
    for percent, state in (steps | {109: "full", 0: "ok"}).items():
        store.fill(percent)
        if restores:
            store.restore()
        assert store.usage == ("a/", percent * 1000, QUOTA_BYTES, state)


def test_quota_that_is_set_again_counts_the_changes_since_its_removal(store):
    for percent in (100, 99) * 2:
        store.set_quota(0)
        store.fill(percent)
        store.set_quota(QUOTA_BYTES)
        assert store.send(Set(INSIDE, b"1"))[0] == (Code.STORE_FULL if percent == 100 else Code.OK)


def test_full_prefix_refuses_only_its_own_data(store):
    store.fill(100)
    for name in ("a/x", "a/b/c", ("a", 1), ("a/b", "c"), b"a/x", (("a", "b"), "c")):
        assert store.send(Set(pack_name(name), b"1")) == REFUSED
    for name in ("a", "ab/x", "b/a/x", ("b", "a/x"), ("a",), 7):
        assert store.send(Set(pack_name(name), b"1"))[0] == Code.OK


def test_accepted_work_finishes_in_a_full_prefix(store):
    store.send(queue.Put(INSIDE, [b"1"]))
    store.fill(100)
    used_bytes = store.usage.used_bytes
    _, (fence, *_) = store.send(queue.Claim(INSIDE))
    reason = queue.Reason(b"E", b"m", b"d" * 1000)
    assert store.send(queue.NackExplained(INSIDE, fence, reason=reason))[0] == Code.OK
    assert store.usage.used_bytes < used_bytes + 1000, "the failure is not recorded"
    store.let_pass(60_000)
    _, (fence, *_) = store.send(queue.Claim(INSIDE))
    assert store.send(Acquire([INSIDE]))[0] == Code.OK
    assert store.send(UseReserve(Set(INSIDE, b"1")))[0] == Code.OK
    assert store.send(Commit([], [queue.Ack(INSIDE, fence), Set(OUTSIDE, b"1")]))[0] == Code.OK


def test_overfull_prefix_refuses_every_way_in_but_none_out(store):
    _, (fence, _) = store.send(Acquire([INSIDE]))
    store.send_batch([queue.Put(INSIDE, [b"1"]), queue.Put(OUTSIDE, [b"1"])])
    store.fill(130)
    assert store.send(Release(fence))[0] == Code.OK
    for operation in (
        Acquire([OUTSIDE, INSIDE], 2),
        UseReserve(Set(INSIDE, b"1")),
        Commit([], [Set(OUTSIDE, b"1"), event.Set(INSIDE)]),
        queue.Move(OUTSIDE, INSIDE, 1),
    ):
        assert store.send(operation) == REFUSED
    assert store.ask(Get(OUTSIDE, wait=False))[0] == Code.UNSET
    assert store.send(queue.Move(INSIDE, OUTSIDE, 1)) == (Code.OK, 1)
    assert store.send(Acquire([OUTSIDE]))[0] == Code.OK


def test_every_operation_that_stores_names_its_objects(store):
    for operation in store.machine.logged_operations:
        if operation.stores and operation.additions is Operation.additions:
            assert "name" in operation.__struct_fields__, f"{operation} must override `additions`"


def test_retry_of_the_write_that_filled_the_prefix_succeeds(store):
    write = Set(INSIDE, b"x" * QUOTA_BYTES)
    code, revision = store.send(write)
    assert store.client.repeat(store.client.sequence, write) == (Code.OK, revision) == (code, revision)
    assert store.send(write) == REFUSED


@pytest.mark.parametrize("bytes_max", [QUOTA_BYTES + 1, 0])
def test_raising_or_removing_the_quota_unblocks_the_prefix(store, bytes_max):
    store.fill(100)
    assert store.set_quota(bytes_max) == (Code.OK, True)
    assert store.send(Set(INSIDE, b"1"))[0] == Code.OK


def test_waiting_reads_are_free_and_blocked_puts_are_not(store):
    for read in (Get(INSIDE), event.Wait(INSIDE), Read(INSIDE, 0, 1)):
        assert store.send(read)[0] == Code.WAITING
    store.restore()
    assert store.usage.used_bytes == 0
    store.send(queue.Put(INSIDE, [b"1"], queue.Options(maxsize=1)))
    assert store.send(queue.Put(INSIDE, [b"x" * QUOTA_BYTES]))[0] == Code.WAITING
    store.restore()
    assert store.usage.state == "full"
    store.machine.reset_for_restore(10**9)
    assert restored(snapshot(store.machine)).prefixes.usage() == [store.usage]
    assert store.usage.state == "ok"


def test_setting_a_quota_visits_no_existing_name(store, monkeypatch):
    store.set_quota(0)
    store.send_batch([Set(pack_name(f"a/{number}"), b"1") for number in range(1000)])
    monkeypatch.setattr(prefix_quotas, "top_prefix_of", lambda name: pytest.fail("visited"))
    store.set_quota(QUOTA_BYTES)
    assert store.usage.state == "overfull"


def test_permissive_mode_with_a_time_limit_counts_for_no_prefix(store):
    store.apply(by_leader(SetAccess(Access.CLOSED_BEYOND_LOOPBACK)))
    store.apply(by_leader(ObserveAccess(60_000)))  # its deadline has an empty name
    store.restore()
    assert [row.prefix for row in store.machine.prefixes.usage() if row.used_bytes] == []


def test_number_of_quotas_is_bounded(store, monkeypatch):
    monkeypatch.setattr(prefix_quotas, "PREFIX_QUOTAS_MAX", 1)
    assert store.set_quota(1, "b/") == (Code.LIMIT, None)
    assert store.set_quota(1) == (Code.OK, True)


def test_usage_finds_a_large_prefix_among_many_and_forgets_empty_prefixes(store):
    names = [pack_name(f"{number}/x") for number in range(prefix_quotas.RANKED_PREFIXES_MAX + 10)]
    store.send_batch([Set(name, b"1") for name in names])
    store.send(Set(OUTSIDE, b"x" * prefix_quotas.LARGE_PREFIX_BYTES))
    assert [row.prefix for row in store.machine.prefixes.usage(largest=1)] == ["ab/", "a/"]
    store.send_batch([Delete(name) for name in (*names, OUTSIDE)])
    assert store.machine.prefixes.usage() == [("a/", 0, QUOTA_BYTES, "ok")]


TEXTS = st.builds(str.ljust, st.text("a/é\n", min_size=1, max_size=4), st.sampled_from([0, 31, 32, 42, 47]))
PARTS = TEXTS | st.integers(0, 50) | st.sampled_from([b"a/b", b"\xff/", ("a", "b")])


@given(PARTS | st.lists(PARTS, min_size=1, max_size=3).map(tuple) | TEXTS.map(lambda text: text + "x" * 300))
def test_quotas_and_permissions_agree_on_the_prefix(name):
    assert top_prefix_of(pack_name(name)).decode() == prefix_of(pack_name(name))


def test_quotas_and_permissions_agree_for_every_encoding_of_a_first_part():
    integers = [sign * 2**bits for bits in (0, 5, 7, 8, 15, 16, 31, 32, 63) for sign in (1, -1)]
    texts = [text.ljust(length) for text in ("a", "é/b", "/") for length in (0, 31, 32, 255, 256)]
    blobs = [*map(str.encode, texts), b"\xff\\udcff\xc3", b"\xe2\x82/\xac", b"\xed\xb2\x80"]
    for part in (*integers, *texts, *blobs):
        deepest = reduce(lambda inner, _: (inner,), range(7), part)
        for name in (part, (part,), (part, "/"), (part, *range(16)), ((part, 1),), (deepest,), (deepest, 1)):
            assert top_prefix_of(pack_name(name)).decode() == prefix_of(pack_name(name)), name


def test_finding_the_prefix_visits_only_the_first_part_of_a_name():
    """Every replica does this for each changed name, and one request can carry 1,000 names."""

    def count_calls(name):
        packed, calls = pack_name(name), []
        sys.setprofile(lambda *_: calls.append(None))
        try:
            top_prefix_of(packed)
        finally:
            sys.setprofile(None)
        return len(calls)

    assert count_calls(("long", *[(1,)] * 100)) == count_calls(("short", 1, 2))


def test_malformed_names_have_some_prefix():
    for first in range(256):
        for rest in (b"", b"/", b"\x01\x92", b"\x01\x92\xbf", b"\x03\x01\x92\xa1\xff", b"\x91" * 500):
            assert top_prefix_of(bytes([first]) + rest)[-1:] in (b"", b"/")


def test_bulk_load_never_merges_different_prefixes():
    texts = ["a", "b", "a/", "a/1", "a/22", "ab/1", "b/1", "/", "b/a/"]
    texts += [text.ljust(length) for text in texts[:6] for length in (40, 47)]
    pairs = [
        (namespace, text) for namespace in ("a", "ab", "a/b", "b") for text in ("x", "xy", "xyz", "wxyz")
    ]
    names = [*map(pack_name, (*texts, *pairs, 1, b"a/")), pack_name(("ab", "x"))[:-3]]
    shared = [group for group in combinations(names, 3) if share_top_prefix(group)]
    assert {group[0][0] for group in shared} >= {0xA2, 0xD9, 0xC7}
    assert [group for group in shared if len(set(map(top_prefix_of, group))) > 1] == []


@pytest.mark.parametrize("tag", [Tokens.tag, ObserveMode.tag])
def test_deadlines_of_tokens_and_permissive_mode_charge_no_name(tag):
    kind, charges = SimpleNamespace(tag=tag), defaultdict(int)
    deadlines = Deadlines(charges)
    for name in (b"cleared", b"expired"):
        deadlines.set(kind, name, 1, 0)
    deadlines.clear(kind, b"cleared")
    assert deadlines.pop_due(1) == (kind, b"expired")
    assert not charges
