"""Rollback detection rejects stale copies and duplicate processes, without false positives."""

import asyncio
import contextlib
import random
from collections.abc import AsyncIterator

import pytest

from raftcoord.storage.boot_history import BOOT_IDS_MAX, REPLICAS_MAX, BootHistory
from raftcoord.storage.data_directory import DataDirectory, DataDirectoryError
from raftcoord.testing.world.faulty_disk import FaultyDisk
from tests.support.autojump_loop import let_pass, until
from tests.support.engine_cluster import Cluster, Member, cluster
from tests.support.manual_replica import SeededRng


class Replica:
    """A data directory and its boot history."""

    def __init__(self, name: str) -> None:
        self.name, self.disk, self.count = name, FaultyDisk(), 0
        self.start()

    def start(self) -> None:
        self.count += 1
        self.disk.kill()
        rng = SeededRng(f"{self.name} {self.count}")
        self.data_directory = DataDirectory.open(disk=self.disk, rng=rng, path="/data", name=self.name)
        self.boot_history = BootHistory(self.disk, self.data_directory, rng)

    def meets(self, other: Replica) -> bool:
        """Let another replica check this one, and record its boot id unless it was rolled back."""
        holds = self.boot_history.contains_boot(other.boot_history.last_boot_of(self.name))
        if holds:
            other.boot_history.record_peer_boot(
                self.name, self.data_directory.identity, self.boot_history.boot_id
            )
            self.boot_history.record_confirmation(other.name)
        return holds


def test_restarted_unbootstrapped_replica_needs_boot_id_quorum() -> None:
    """It may be a copy from before bootstrap, and the original may have voted since."""
    one, voters = Replica("r1"), ["r1", "r2", "r3", "r4", "r5"]
    assert one.boot_history.can_activate("r1", voters)
    one.start()
    assert one.boot_history.can_activate("r1", [])
    assert one.meets(Replica("r2"))
    assert not one.boot_history.can_activate("r1", voters)
    assert one.meets(Replica("r3"))
    assert one.boot_history.can_activate("r1", voters)


def test_rollback_detection_rejects_old_copy_after_any_number_of_restarts() -> None:
    a, b = Replica("a"), Replica("b")
    assert a.meets(b)
    copy = a.disk.contents()
    a.start()
    assert a.meets(b)
    newest = a.disk.contents()
    a.disk.put(copy)
    for _ in range(10):
        a.start()
        assert not a.meets(b)
    a.disk.put(newest)
    a.start()
    assert a.meets(b)


def test_boot_history_survives_power_loss() -> None:
    a, b = Replica("a"), Replica("b")
    for _ in range(5):
        a.start()
        assert a.meets(b)
        for replica in (a, b):
            replica.disk.lose_power(random.Random(replica.count))
            replica.start()
        assert b.boot_history.last_boot_of("a")[1] in a.boot_history._boot_ids


def test_boot_history_stays_bounded_in_crash_loop_without_false_rollback() -> None:
    a, b = Replica("a"), Replica("b")
    assert a.meets(b)
    known = a.boot_history.boot_id
    a.boot_history._boot_ids = [str(number) for number in range(BOOT_IDS_MAX)]
    a.boot_history.rewrite()
    a.start()
    assert known not in a.boot_history._boot_ids
    assert len(a.boot_history._boot_ids) == BOOT_IDS_MAX
    assert a.meets(b)
    for number in range(REPLICAS_MAX + 5):
        a.boot_history.record_peer_boot(str(number), "identity", "start")
    assert len(a.boot_history._peer_boots) == REPLICAS_MAX


def test_rollback_check_applies_only_to_same_identity() -> None:
    a = Replica("a")
    assert a.boot_history.contains_boot([])
    assert a.boot_history.contains_boot(["another identity", "its start"])
    assert not a.boot_history.contains_boot([a.data_directory.identity, "a start that is not in the list"])


def test_replica_activates_only_after_quorum_confirms_boot_id() -> None:
    a = Replica("a")
    assert a.boot_history.can_activate("a", "abc"), "it has never been active"
    a.data_directory.record_members({"a": a.data_directory.identity, "b": "1", "c": "2"})
    a.start()
    assert not a.boot_history.can_activate("a", "abc")
    a.boot_history.record_confirmation("x")
    assert not a.boot_history.can_activate("a", "abc")
    a.boot_history.record_confirmation("c")
    assert a.boot_history.can_activate("a", "abc")
    assert not a.boot_history.can_activate("a", "abcde")
    assert a.boot_history.can_activate("a", "a")


def test_corrupt_boot_history_fails_start_with_advice() -> None:
    a = Replica("a")
    contents = a.disk.contents()
    for corrupt in (b"", b"{}\n", contents["/data/starts"][:-2], b"x" + contents["/data/starts"]):
        a.disk.put({**contents, "/data/starts": corrupt})
        with pytest.raises(DataDirectoryError, match="check the disk"):
            a.start()


async def test_leader_detects_follower_log_rolled_back_below_acknowledged_index() -> None:
    async with cluster(heal=False) as running:
        follower = (await running.followers())[0]
        await running.write(b"1")
        copy = follower.disk.contents()  # copied while in use, with no restart in between
        await running.write(b"2", b"3")
        await running.agree()
        await follower.engine.stop()
        follower.disk.put(copy)
        await follower.start()
        await until(lambda: follower.user.failures)
        assert "older than what" in str(follower.user.failures[0])
        await running.write(b"4")


@contextlib.asynccontextmanager
async def _two_down_with_broken_link() -> AsyncIterator[tuple[Cluster, Member, Member, Member]]:
    """Three of five voters are running. The third was down, and can reach only the first."""
    async with cluster("abcde") as five:
        await five.write(b"1")
        await five.agree()
        a, b, c, d, e = five.members.values()
        await asyncio.gather(*(member.engine.stop() for member in (c, d, e)))
        c.network.unreachable.add(b.address)
        b.network.unreachable.add(c.address)
        yield five, a, b, c


async def test_boot_id_relay_activates_replica_that_reaches_only_one_voter() -> None:
    async with _two_down_with_broken_link() as (five, _a, b, c):
        await c.start()
        async with asyncio.timeout(20):
            await until(lambda: c.engine._elections.is_active)
            await let_pass(5)  # the leader had lost its quorum
            await five.write(b"2")
        assert (
            b.engine._recovered.boot_history.last_boot_of("c")[1] == c.engine._recovered.boot_history.boot_id
        )
        assert "c" not in b.engine._replication.connected


async def test_boot_id_relay_does_not_confirm_rolled_back_copy() -> None:
    """The reachable member never saw the later boot. The other member did, and rejects this boot."""
    async with _two_down_with_broken_link() as (_five, a, b, c):
        copy = c.disk.contents()
        c.network.unreachable = {a.address}
        a.network.unreachable, b.network.unreachable = {c.address}, set()
        await c.start()
        await until(lambda: "c" in b.engine._replication.connected)
        known = b.engine._recovered.boot_history.last_boot_of("c")
        await c.engine.stop()
        c.network.unreachable, b.network.unreachable = {b.address}, {c.address}
        a.network.unreachable = set()
        c.disk.put(copy)
        await c.start()
        await until(lambda: "c" in a.engine._replication.connected)
        await let_pass(10)
        assert not c.engine._elections.is_active
        assert b.engine._recovered.boot_history.last_boot_of("c") == known


def test_rollback_detection_follows_each_boot_that_a_peer_has_seen() -> None:
    a, b = Replica("a"), Replica("b")
    for _ in range(3):
        older = a.disk.contents()
        a.start()  # no peer sees this boot, so the replica cannot have voted in it
        a.disk.put(older)
        a.start()
        assert a.meets(b)
        newest = a.disk.contents()
        b.start()
        a.disk.put(older)
        a.start()
        assert not a.meets(b)
        a.disk.put(newest)


def test_second_crash_loop_is_no_rollback(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr("raftcoord.storage.boot_history.BOOT_IDS_MAX", 2)
    a, b = Replica("a"), Replica("b")
    assert a.meets(b)
    for _ in range(2):
        for _ in range(3):
            a.start()
        assert a.meets(b)


def test_each_boot_needs_its_own_quorum() -> None:
    a, b = Replica("a"), Replica("b")
    for _ in range(2):
        a.start()
        for has_stored in (False, True):
            a.boot_history.record_peer_boot(
                "b", b.data_directory.identity, b.boot_history.boot_id, has_stored=has_stored
            )
            assert a.boot_history.can_activate("a", "abc") == has_stored
        assert not a.boot_history.can_activate("a", "abcd")
