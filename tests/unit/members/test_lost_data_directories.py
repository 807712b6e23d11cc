"""A replica that has lost its data directory rejoins automatically when that is safe."""

import contextlib
import logging
import random
from functools import partial
from types import SimpleNamespace
from typing import Any

import msgspec
import pytest

from raftcoord.members.membership import Contact, Membership, initial_membership, replace_member
from raftcoord.members.membership import Member as MemberOf
from raftcoord.protocol.errors import RequestImpossible
from raftcoord.raft.member_changes import REJOINS_PER_DAY_MAX, MemberChanges
from raftcoord.storage.data_directory import DataDirectory, DataDirectoryError, read_owner
from raftcoord.storage.errors import DataDirectoryDamaged
from raftcoord.storage.rejoin import archive_for_rejoin, clear_rejoin_marker, mark_for_rejoin
from raftcoord.testing.world.faulty_disk import FaultyDisk
from simulator.faults.bit_rot import _journal_ranges
from tests.support.autojump_loop import LoopClock, let_pass, until
from tests.support.engine_cluster import Cluster, Member, cluster
from tests.support.manual_replica import SeededRng
from tests.support.membership_helpers import SteadyLog, until_voter, until_voter_count
from tests.support.rejoin_helpers import restart_to_rejoin, settled, wipe_data_directory


async def test_replica_with_lost_data_directory_rejoins_as_new_member(
    caplog: pytest.LogCaptureFixture,
) -> None:
    caplog.set_level(logging.WARNING)
    async with cluster() as running:
        await running.write(b"before")
        await settled(running)
        lost = (await running.followers())[0]
        await wipe_data_directory(lost)
        await restart_to_rejoin(lost)
        await until_voter(lost)
        await until(lambda: all(len(each.engine.status().members()) == 3 for each in running.running))
        await running.agree()
        assert lost.values.applied == [b"before"]
        assert lost.engine.status().id.startswith(f"{lost.name}~")
        await lost.kill()  # it has no `join` setting, and needs none
        await lost.start()
        await (await running.leader()).kill()
        await running.write(b"after")
        await running.agree()
    assert sum("folder_lost" in each.message for each in caplog.records) == 1
    assert "member replace" not in caplog.text


@pytest.mark.parametrize("off_at", ["members", "replica"])
async def test_lost_data_directory_waits_for_member_replace_when_healing_is_disabled(off_at: str) -> None:
    async with cluster(heal=off_at == "replica") as running:
        await settled(running)
        lost = (await running.followers())[0]
        lost.config = msgspec.structs.replace(lost.config, heal=off_at == "members")
        await wipe_data_directory(lost)
        await let_pass(30)
        assert not lost.user.failures
        assert len((await running.leader()).engine.status().members()) == 3
        (missing,) = lost.engine.status().missing
        assert f"raftcoord member replace {lost.name} --peer {lost.address}" in missing
        await running.change(partial(replace_member, name=lost.name, address=lost.address))
        await restart_to_rejoin(lost)
        await until_voter(lost)


async def corrupt_boot_history(victim: Member) -> None:
    """Corrupt the replica's boot history while it is stopped."""
    await victim.kill()
    for data in (victim.disk.files["/data/starts"].current, victim.disk.files["/data/starts"].durable):
        data[3] ^= 1


@pytest.mark.parametrize("what", ["the last write", "the starts"])
async def test_corrupt_boot_history_or_last_write_forces_rejoin_as_new_member(
    running: Cluster, what: str
) -> None:
    """Without the boot history, a rollback cannot be ruled out. The state loaded so far is discarded."""
    await settled(running)
    await running.write(b"first")
    await let_pass(0.5)
    victim = (await running.followers())[0]
    await victim.engine.snapshot()
    await running.write(b"last")
    await running.agree()
    if what == "the starts":
        await corrupt_boot_history(victim)
    else:
        await victim.kill()
        path, start, end = _journal_ranges(victim.disk)[-1]
        for data in (victim.disk.files[path].current, victim.disk.files[path].durable):
            data[start:end] = bytes([7]) * (end - start)
    await victim.start()
    assert victim.engine.status().id != victim.name
    await until_voter(victim)
    await until_voter_count(running, 3)
    await running.agree()


@pytest.mark.parametrize(
    ("names", "command"),
    [
        ("a", "raftcoord recover --data-dir DIR1 --data-dir DIR2 ..."),
        ("abc", "raftcoord member replace {0} --peer {1}"),
    ],
)
async def test_corruption_error_names_recovery_command_when_healing_is_disabled(
    names: str, command: str
) -> None:
    async with cluster(names, heal=False) as running:
        await running.write(b"first")
        victim = running["a"]
        await corrupt_boot_history(victim)
        with pytest.raises(DataDirectoryDamaged) as raised:
            await victim.start()
        assert command.format(victim.name, victim.address) in str(raised.value)
        assert ("member replace" in str(raised.value)) == (len(names) > 1)


async def test_archiving_for_rejoin_resumes_after_power_loss_at_any_step(running: Cluster) -> None:
    """Power fails after each disk operation in turn, and the next start resumes the rejoin."""
    await settled(running)
    await running.write(b"first")
    victim = (await running.followers())[0]
    await victim.kill()
    before, operations = victim.disk.contents(), 0
    while True:
        disk = FaultyDisk()
        disk.put(before)
        disk.fail_with(5, after=operations)
        with contextlib.suppress(OSError, ValueError):
            mark_for_rejoin(disk, "/data", ["h:1"])
            archive_for_rejoin(disk, "/data")
            break
        disk.lose_power(random.Random(operations))
        directory = DataDirectory.open(disk=disk, rng=SeededRng("x"), path="/data", name=victim.name)
        is_old = directory.id == victim.name
        kept = disk.contents()
        where = "/data" if is_old else "/data/given_up"
        assert is_old or (directory.owner.join == ("h:1",) and "/data/giving_up" not in kept)
        for path, data in before.items():
            if "/journal/" in path or path.endswith("identity"):
                assert kept[path.replace("/data", where, 1)] == data, (operations, path)
        directory.close()
        operations += 1
    assert operations > 20


async def test_member_replace_is_rejected_after_automatic_rejoin(
    running: Cluster,
) -> None:
    await settled(running)
    lost = (await running.followers())[0]
    change = partial(replace_member, name=lost.name, address=lost.address)
    await wipe_data_directory(lost)
    await restart_to_rejoin(lost)
    await until_voter(lost)
    await settled(running)
    with pytest.raises(RequestImpossible, match=f"{lost.name} is still running at {lost.address}; stop it"):
        await running.change(change)
    assert not (await running.leader()).engine.status().expected
    await lost.kill()
    await running.change(change)  # now the request is valid


async def test_lost_data_directory_in_two_voter_cluster_waits_for_operator() -> None:
    async with cluster("ab") as running:
        await settled(running)
        lost = (await running.followers())[0]
        await wipe_data_directory(lost)
        await let_pass(30)
        assert not lost.user.failures
        assert f"member replace {lost.name}" in lost.engine.status().missing[0]


async def test_unmounted_volume_does_not_trigger_automatic_rejoin(running: Cluster) -> None:
    """Its volume is not mounted, and may be mounted later."""
    await settled(running)
    lost = (await running.followers())[0]
    await lost.kill()
    mounted, lost.disk = lost.disk, FaultyDisk()
    setattr(lost.disk, "place", lambda path: f"{path} on /")  # noqa: B010
    await lost.start()
    await let_pass(30)
    assert not lost.user.failures
    await lost.kill()
    lost.disk = mounted
    await lost.start()
    await running.write(b"after")
    await running.agree()


async def test_data_directory_mounted_while_running_stops_replica_unmodified(running: Cluster) -> None:
    await settled(running)
    lost = (await running.followers())[0]
    await lost.kill()
    contents, lost.disk = lost.disk.contents(), FaultyDisk()
    await lost.start()
    for path, data in contents.items():  # simulates a mount
        lost.disk.open(path, create=True).pwrite(data, 0)
    await until(lambda: bool(lost.user.failures))
    assert isinstance(lost.user.failures[0], DataDirectoryError)
    assert "was replaced while in use" in str(lost.user.failures[0])
    assert lost.disk.contents()["/data/identity"] == contents["/data/identity"]


def changes_by(log: SteadyLog, members: Membership, **parts: Any) -> MemberChanges:
    """Return the `MemberChanges` of the leader, a. `parts` override its dependencies."""
    others = {
        "own": Contact("a", "a", "a:1", "a:2", "/data"),
        "membership_log": SimpleNamespace(index=0, newest=members),
        "address_book": SimpleNamespace(peer_contacts={}, wiped_peers={}, has_wiped_peers=False),
        "clock": SimpleNamespace(now=lambda: 1000.0),
        "version": lambda: 2,
        **parts,
    }
    same: Any = {"journal": log, "replication": log, "transfer": None, "spawn": None}
    return MemberChanges(own_id="a", timeout_s=0.5, may_heal=True, heal_pause_s=60.0, **same, **others)


def test_data_directory_path_is_recorded_after_cluster_version_upgrade() -> None:
    member = MemberOf(id="a", name="a", identity="a", peer_address="a:1", client_address="a:2")
    log, version = SteadyLog(""), [1]
    changes = changes_by(log, Membership(members=(member,)), version=lambda: version[0])
    assert not changes.propose_next_change()
    assert changes.is_idle
    version[0] = 2
    changes.poll()
    assert not changes.is_idle
    assert changes.propose_next_change()
    assert b"/data" in log.changes[0]


def test_automatic_rejoin_backs_off_and_stops_at_daily_limit() -> None:
    contacts = {each: Contact(each, "", f"{each}:1", "", "/data") for each in "abc"}
    now = [1000.0]
    changes = changes_by(
        SteadyLog("b"),
        initial_membership({name: name for name in "abc"}),
        address_book=SimpleNamespace(peer_contacts=contacts, wiped_peers={}, has_wiped_peers=False),
        clock=SimpleNamespace(now=lambda: now[0]),
    )
    for number in range(REJOINS_PER_DAY_MAX):
        assert changes._can_rejoin_now("c")
        changes._rejoin_times.setdefault("c", []).append(now[0])
        assert not changes._can_rejoin_now("c")
        assert changes._can_rejoin_now("b")
        now[0] += 60 * 4**number
    assert not changes._can_rejoin_now("c")
    now[0] += 24 * 3600
    assert changes._can_rejoin_now("c")


def test_data_directory_can_be_archived_for_rejoin_repeatedly() -> None:
    disk = FaultyDisk()
    for number in (1, 2):
        disk.make_directory("/data")
        with contextlib.closing(disk.open("/data/identity", create=True)) as file:
            file.pwrite(b"%d" % number, 0)
        mark_for_rejoin(disk, "/data", ["h:1"])
        assert archive_for_rejoin(disk, "/data") == ("h:1",)
        assert disk.contents()["/data/given_up/identity"] == b"%d" % number
        assert "/data/identity" not in disk.contents()
        clear_rejoin_marker(disk, "/data")


@pytest.mark.parametrize("fault", ["corruption", "rollback of the log", "rollback of a boot"])
async def test_rejoined_replica_rejoins_again_after_same_fault_but_not_after_crash(fault: str) -> None:
    async with cluster(heal_pause_s=0) as running:
        await settled(running)
        victim = (await running.followers())[0]
        for value in (b"first", b"second"):
            old_id, older = victim.engine.status().id, victim.disk.contents()
            await victim.kill()
            await victim.start()
            if fault == "rollback of the log":
                older = victim.disk.contents()
            await running.write(value)
            await running.agree()
            assert (victim.engine.status().id, victim.user.failures) == (old_id, [])
            if fault == "corruption":
                await corrupt_boot_history(victim)
                await victim.start()
            else:
                await victim.kill()
                victim.disk.put(older)
                await victim.start()
                await restart_to_rejoin(victim)
            await until_voter(victim)
            await settled(running)
            assert victim.engine.status().id != old_id
            assert read_owner(victim.disk, "/data/given_up").id == old_id
        await running.agree()


async def test_second_lost_data_directory_delays_rejoin_of_that_replica_only() -> None:
    pause_s, clock = 15, LoopClock()
    async with cluster(heal_pause_s=pause_s) as running:
        await settled(running)
        repeated, other = await running.followers()
        started_at, was_delayed = clock.now(), []
        for lost in (repeated, other, repeated):
            await wipe_data_directory(lost)
            await restart_to_rejoin(lost)
            was_delayed.append(clock.now() - started_at >= pause_s)
            await until_voter(lost)
            await settled(running)
        assert was_delayed == [False, False, True]
