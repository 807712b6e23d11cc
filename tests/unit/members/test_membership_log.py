"""The membership derived from the log as entries are appended, truncated, compacted and recovered."""

import random

import pytest

from raftcoord.members.membership import Membership, initial_membership
from raftcoord.members.membership_log import MembershipLog, encode_membership_entry
from raftcoord.storage.errors import FatalError
from raftcoord.storage.journal.journal import Journal
from raftcoord.storage.journal.memory_log import MEMBERS
from raftcoord.testing.world.faulty_disk import FaultyDisk

INITIAL_MEMBERS = initial_membership({"a": "1", "b": "2", "c": "3"})


def members(names: str) -> Membership:
    return initial_membership({name: name for name in names})


class Log:
    """A journal on a disk, with membership entries."""

    def __init__(self) -> None:
        self.disk = FaultyDisk()
        self.disk.make_directory("/j")
        self.snapshot: tuple[int, bytes] | None = None
        self.open()

    def open(self, founders: Membership = INITIAL_MEMBERS) -> None:
        held = None if self.snapshot is None else (self.snapshot[0], 1)
        self.journal = Journal.open(disk=self.disk, directory="/j", segment_bytes=8192, snapshot=held)
        self.in_force = MembershipLog(self.journal, founders, self.snapshot)

    def add(self, *commands: bytes) -> None:
        for command in commands:
            self.journal.add(command, self.journal.last_index + 1, 1)
        self.journal.sync()
        self.in_force.refresh()

    def restart(self) -> None:
        self.disk.lose_power(random.Random(1))
        self.open()

    @property
    def voters(self) -> str:
        return "".join(self.in_force.newest.voters)


def test_membership_entry_takes_effect_on_append_and_reverts_on_truncation() -> None:
    log = Log()
    log.add(b"\x01", b"\x00x")
    assert (log.voters, log.in_force.index) == ("abc", 0)
    log.add(encode_membership_entry(members("abcd")))
    assert (log.voters, log.in_force.index) == ("abcd", 3)
    log.add(b"\x00x", encode_membership_entry(members("bcd")), b"\x00x")
    assert log.voters == "bcd"
    log.restart()
    assert log.voters == "bcd"
    log.journal.truncate(4)
    assert log.in_force.refresh()
    assert (log.voters, log.in_force.index) == ("abcd", 3)
    log.journal.sync()
    log.restart()
    assert log.voters == "abcd"
    log.journal.truncate(1)
    log.in_force.refresh()
    assert (log.voters, log.in_force.index) == ("abc", 0)


def test_overwritten_membership_entry_is_reloaded() -> None:
    log = Log()
    log.add(b"\x01", encode_membership_entry(members("abcd")))
    log.journal.truncate(1)
    log.journal.add(encode_membership_entry(members("ab")), 2, 2)
    assert log.in_force.refresh()
    assert log.voters == "ab"


def test_snapshot_stores_membership_as_of_its_index() -> None:
    log = Log()
    log.add(
        b"\x01",
        encode_membership_entry(members("ab")),
        b"\x00x",
        encode_membership_entry(members("abc")),
        b"\x00x",
    )
    assert log.in_force.at(3).voters == ["a", "b"]
    assert log.in_force.at(1) == INITIAL_MEMBERS
    log.snapshot = (3, log.in_force.at(3).encode())
    log.in_force.on_snapshot_written(3)
    log.journal.compact_to(3)
    assert log.voters == "abc"
    assert not log.in_force.refresh()
    log.journal.truncate(1)  # a later leader replaces entry 4
    log.in_force.refresh()
    assert log.voters == "ab"
    log.journal.sync()
    log.restart()
    assert log.voters == "ab"


def test_snapshot_install_replaces_membership() -> None:
    log = Log()
    log.add(b"\x01", encode_membership_entry(members("ab")))
    log.journal.reset_to(9, 1)
    log.in_force.on_snapshot_installed(9, members("xyz").encode())
    assert (log.voters, log.in_force.index) == ("xyz", 0)
    log.add(encode_membership_entry(members("xy")))
    assert (log.voters, log.in_force.index) == ("xy", 10)


def test_snapshot_without_membership_falls_back_to_initial_members() -> None:
    log = Log()
    log.snapshot = (1, b"")
    log.add(b"\x01")
    log.restart()
    assert log.in_force.newest == INITIAL_MEMBERS


def test_membership_entry_from_newer_release_stops_replica() -> None:
    log = Log()
    with pytest.raises(FatalError, match="install the release that the other replicas run"):
        log.add(b"\x01", bytes([MEMBERS]) + b"\x81\xa4more\x01")


class Model:
    """A log, plus a reference list of all its membership changes that is never compacted."""

    def __init__(self, seed: int) -> None:
        self.random = random.Random(seed)
        self.log = Log()
        self.founders = initial_membership({"a": "", "b": "", "c": ""})  # some identities are still unknown
        self.log.open(self.founders)
        self.log.add(b"\x01")
        self.changes: list[tuple[int, Membership]] = []

    @property
    def snapshot_index(self) -> int:
        return 0 if self.log.snapshot is None else self.log.snapshot[0]

    def at(self, index: int) -> Membership:
        return next((members for at, members in reversed(self.changes) if at <= index), self.founders)

    def stored_at(self, index: int) -> bytes:
        return self.at(index).encode() if any(at <= index for at, _ in self.changes) else b""

    def draw_members(self, index: int) -> Membership:
        drawn = members("".join(self.random.sample("abcdefgh", 3)))
        self.changes.append((index, drawn))
        return drawn

    def add(self) -> None:
        self.log.add(b"\x00x")

    def change_members(self) -> None:
        self.log.add(encode_membership_entry(self.draw_members(self.log.journal.last_index + 1)))

    def found(self) -> None:
        self.founders = INITIAL_MEMBERS
        self.log.in_force.set_initial_members(INITIAL_MEMBERS)

    def cut_off(self) -> None:
        journal = self.log.journal
        kept = self.random.randint(max(self.snapshot_index, journal.first_index), journal.last_index)
        journal.truncate(kept + 1 - journal.first_index)
        self.changes = [change for change in self.changes if change[0] <= kept]
        self.log.add()

    def write_snapshot(self) -> None:
        journal = self.log.journal
        index = self.random.randint(max(self.snapshot_index, journal.first_index), journal.last_index)
        self.log.snapshot = (index, self.log.in_force.encoded_at(index))
        self.log.in_force.on_snapshot_written(index)
        journal.compact_to(self.random.randint(journal.first_index, index))

    def install_snapshot(self) -> None:
        """Adopt the log of a leader that shares only the entries in this replica's snapshot."""
        index = self.log.journal.last_index + 1
        self.changes = [change for change in self.changes if change[0] <= self.snapshot_index]
        if self.random.random() < 0.5:
            self.draw_members(index - 1)
        self.log.snapshot = (index, self.stored_at(index))
        self.log.journal.reset_to(index, 1)
        self.log.in_force.on_snapshot_installed(*self.log.snapshot)

    def restart(self) -> None:
        self.log.journal.sync()
        self.log.disk.lose_power(self.random)
        self.log.open(self.founders)

    def check(self) -> None:
        in_force, last = self.log.in_force, self.log.journal.last_index
        assert in_force.newest == self.at(last)
        for index in range(max(self.snapshot_index, 1), last + 1):
            assert in_force.at(index) == self.at(index)
            assert in_force.encoded_at(index) == self.stored_at(index)


@pytest.mark.parametrize("seed", range(20))
def test_membership_matches_model_under_random_log_operations(seed: int) -> None:
    model = Model(seed)
    steps = [
        *(model.add, model.change_members, model.found, model.cut_off),
        *(model.write_snapshot, model.install_snapshot, model.restart),
    ]
    for _ in range(40):
        model.random.choice(steps)()
        model.check()
