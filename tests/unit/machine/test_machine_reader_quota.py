"""Read-only clients cannot fill the store with the state of their calls (`machine/reader_quota.py`)."""

import random

import pytest

from raftcoord.machine import context, reader_quota
from raftcoord.machine.reader_quota import ReaderQuota
from raftcoord.objects.event import operations as event
from raftcoord.objects.variable import operations as variable
from raftcoord.protocol.authorization import (
    AddToken,
    GrantRights,
    OpenTokenSession,
    RemoveToken,
    RevokeRights,
)
from raftcoord.protocol.cluster import RaiseVersion
from raftcoord.protocol.errors import Code
from raftcoord.protocol.operation import LeaderOperation
from raftcoord.protocol.permissions import Permissions
from raftcoord.protocol.quota import SetStoreLimit
from raftcoord.protocol.sessions import Cancel, CloseSession, Confirm
from raftcoord.protocol.tokens import SEAL_BYTES
from tests.support.machine_harness import Client, Harness, by_leader
from tests.support.random_operations import LOGGED, any_operation, weighted

LIMIT = 400_000
QUOTA_BYTES = 100_000
READ = Permissions(reads=("*",))
WRITE = Permissions(reads=("*",), writes=("jobs/",))
MANY = 1000


class Cluster(Harness):
    """A harness with tokens and a small quota."""

    def __init__(self, version: int = 3) -> None:
        super().__init__()
        for operation in (RaiseVersion(version, "0.3.0"), SetStoreLimit(LIMIT, counts_detected=True)):
            self.apply_as_leader(operation)
        for name, rights in {"viewer": READ, "other": READ, "worker": WRITE}.items():
            self.apply_as_leader(AddToken(name, rights, [bytes(SEAL_BYTES)]))

    def apply_as_leader(self, operation: LeaderOperation[object]) -> tuple[int, object]:
        """Apply a leader operation and return its result."""
        return self.apply(by_leader(operation)).results[0]

    def open_as(self, token: str) -> Client:
        self.opened += 1
        code, session = self.apply_as_leader(OpenTokenSession(self.opened.to_bytes(16), 10_000, "", token))
        assert code == Code.OK
        assert type(session) is int
        return Client(self, session)

    @property
    def held_bytes(self) -> int:
        """Return the bytes held by read-only clients, after checking that a recount agrees."""
        context = self.machine._context
        recounted = ReaderQuota(context.metadata)
        recounted.recount(context.sessions.values(), self.machine._is_read_only)
        assert context.reader_quota.held_bytes == recounted.held_bytes
        assert +context.reader_quota._bytes_by_token == +recounted._bytes_by_token
        return recounted.held_bytes


@pytest.fixture(autouse=True)
def small_quota(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(reader_quota, "ROOM_BYTES_MIN", 0)


def wait_for_many(client: Client) -> int:
    """Wait on unset variables until a wait is rejected. Return the number of accepted waits."""
    for count in range(MANY):
        code, text = client.send(variable.Get(b"%d/%d" % (client.session, count)))
        if code is not Code.WAITING:
            assert code is Code.LIMIT
            assert "of this token, which permits only to read" in text
            return count
    return MANY


def test_reader_quota_limits_waits_per_token_without_using_store_quota() -> None:
    cluster = Cluster()
    viewer, other, worker = map(cluster.open_as, ("viewer", "other", "worker"))
    before = cluster.machine.quota_used_bytes
    first, second = wait_for_many(viewer), wait_for_many(other)
    assert 30 < second < first < MANY
    assert cluster.held_bytes <= QUOTA_BYTES
    assert cluster.machine.quota_used_bytes <= before, "read-only clients must not use up the store quota"
    assert wait_for_many(cluster.open_as("worker")) == MANY, "writers are limited only by the store quota"
    assert worker.send(variable.Set(b"n", b"v"))[0] is Code.OK


def test_cancelling_waits_frees_reader_quota() -> None:
    cluster = Cluster()
    viewer = cluster.open_as("viewer")
    count = wait_for_many(viewer)
    cluster.restore()
    assert viewer.send(event.Wait(b"e"))[0] is Code.LIMIT
    for sequence in range(1, 11):
        assert viewer.send(Cancel(sequence))[0] is Code.OK
    assert viewer.send(Confirm(), acked=[viewer.sequence, *range(1, 11)])[0] is Code.OK
    assert viewer.send(event.Wait(b"e"))[0] is Code.WAITING
    assert cluster.held_bytes
    assert viewer.send(CloseSession())[0] is Code.OK
    assert cluster.held_bytes == 0
    assert wait_for_many(cluster.open_as("viewer")) >= count - 1


def test_unconfirmed_results_count_toward_reader_quota() -> None:
    cluster = Cluster()
    viewer, worker = cluster.open_as("viewer"), cluster.open_as("worker")
    while viewer.send(variable.Get(b"n%d" % viewer.sequence))[0] is Code.WAITING:
        worker.send(variable.Set(b"n%d" % (viewer.sequence - 1), b"v" * 2000), acked=worker.sequence)
    assert 10 < viewer.sequence < 30
    codes = {viewer.send(Confirm())[0] for _ in range(MANY)}
    assert codes == {Code.OK, Code.LIMIT}
    assert cluster.held_bytes < 2.1 * QUOTA_BYTES
    assert viewer.send(Confirm(), acked=[viewer.sequence, *range(1, 30)])[0] is Code.OK
    assert viewer.send(variable.Get(b"unset"))[0] is Code.WAITING


def test_reader_quota_replaces_excess_results_with_read_again() -> None:
    cluster = Cluster()
    viewer, worker = cluster.open_as("viewer"), cluster.open_as("worker")
    for _ in range(60):
        assert viewer.send(variable.Get(b"n"))[0] is Code.WAITING
    worker.send(variable.Set(b"n", b"v" * 8000))
    answers = cluster.take_completed()
    assert len(answers) == 60
    assert {code for _, _, code, _ in answers} == {Code.OK, Code.READ_AGAIN}
    assert cluster.held_bytes < QUOTA_BYTES


def test_reader_quota_limits_sessions_of_read_only_tokens() -> None:
    cluster = Cluster()
    codes = [
        cluster.apply_as_leader(
            OpenTokenSession(bytes(8) + number.to_bytes(8, "little"), 10_000, "", "viewer")
        )[0]
        for number in range(MANY)
    ]
    assert codes[0] == Code.OK
    assert codes[-1] == Code.LIMIT
    assert cluster.held_bytes < QUOTA_BYTES
    cluster.open_as("worker")


def test_reader_quota_follows_token_permission_changes() -> None:
    cluster = Cluster()
    viewer = cluster.open_as("viewer")
    wait_for_many(viewer)
    cluster.apply_as_leader(GrantRights("viewer", Permissions(writes=("mine/",))))
    assert cluster.held_bytes == 0
    assert viewer.send(event.Wait(b"e"))[0] is Code.WAITING
    cluster.restore()
    assert cluster.held_bytes == 0
    cluster.apply_as_leader(RevokeRights("viewer", Permissions(writes=("mine/",))))
    assert cluster.open_as("viewer").send(event.Wait(b"e"))[0] is Code.WAITING
    assert cluster.held_bytes
    cluster.apply_as_leader(RemoveToken("viewer"))
    assert cluster.held_bytes == 0


def test_reader_quota_is_off_before_version_3_or_without_store_limit() -> None:
    before = Cluster(version=2)
    assert wait_for_many(before.open_as("viewer")) == MANY
    assert before.machine.quota_used_bytes == before.machine.store_bytes
    before.apply_as_leader(RaiseVersion(3, "0.3.0"))
    assert before.held_bytes > QUOTA_BYTES
    assert wait_for_many(before.open_as("other")) < 5
    unlimited = Cluster()
    unlimited.apply_as_leader(SetStoreLimit(0, counts_detected=True))
    assert wait_for_many(unlimited.open_as("viewer")) == MANY


@pytest.mark.parametrize("seed", range(20))
def test_reader_quota_accounting_is_exact_under_random_commands(seed: int) -> None:
    """Sends arbitrary commands, as if permissions had changed after authorization."""
    rng, cluster = random.Random(seed), Cluster()
    operations = weighted(LOGGED)
    clients = [cluster.open_as(token) for token in ("viewer", "other", "worker", "viewer")]
    for step in range(300):
        client = rng.choice(clients)
        acked = rng.choice([0, max(0, client.sequence - 3)])
        code, _ = client.send(any_operation(operations, rng.choice).made(step), acked=acked)
        if code is Code.SESSION_LOST:
            clients[clients.index(client)] = cluster.open_as(rng.choice(["viewer", "other", "worker"]))
        if step % 50 == 49:
            held_bytes = cluster.held_bytes
            cluster.restore()
            assert cluster.held_bytes == held_bytes
            cluster.let_pass(1000)
        assert cluster.held_bytes >= 0


def test_read_only_waiters_leave_broadcast_capacity_for_writers(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(context, "BROADCAST_EXEMPT_WAITERS", 1)
    monkeypatch.setattr(context, "BROADCAST_WAITERS_MAX", 6)
    cluster = Cluster()
    viewer, worker = cluster.open_as("viewer"), cluster.open_as("worker")
    codes = [viewer.send(event.Wait(b"e"))[0] for _ in range(9)]
    assert codes.count(Code.WAITING) == 1 + 3
    codes = [worker.send(event.Wait(b"e"))[0] for _ in range(9)]
    assert codes.count(Code.WAITING) == 3
