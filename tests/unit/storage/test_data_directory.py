"""The data directory has one owner and one identity, and its initial members are written once."""

import contextlib
import errno
import json
import os
import random
import zlib

import pytest

from raftcoord.storage.data_directory import DataDirectory, DataDirectoryError
from raftcoord.storage.errors import FatalError
from raftcoord.storage.journal.journal import Journal
from raftcoord.storage.journal.owner_tag import tagged_salt
from raftcoord.storage.metadata_file import read_fields, write_fields
from raftcoord.testing.world.faulty_disk import FaultyDisk, PowerFailure
from tests.support.hypothesis_profiles import examples
from tests.support.manual_replica import SeededRng

PATH = "/var/lib/replica"
FILE = f"{PATH}/identity"
SEED = 20_240_601


def open_directory(disk: FaultyDisk, name: str = "a", *, seed: int = SEED, path: str = PATH) -> DataDirectory:
    return DataDirectory.open(disk=disk, rng=SeededRng(str(seed)), path=path, name=name)


def test_new_data_directory_gets_durable_identity() -> None:
    disk = FaultyDisk()
    directory = open_directory(disk)
    assert len(directory.identity) == 32
    assert int(directory.identity, 16)
    assert (directory.name, directory.path, directory.members) == ("a", PATH, None)
    assert disk.exists(directory.journal_directory)
    assert disk.exists(directory.snapshot_directory)
    assert directory.journal_directory != directory.snapshot_directory
    disk.lose_power(random.Random(SEED))
    again = open_directory(disk, seed=1)
    assert (again.identity, again.members) == (directory.identity, None)


def test_data_directory_parents_are_synced_after_interrupted_first_start() -> None:
    disk = FaultyDisk()
    open_directory(disk)
    makes = [kind for kind, _ in disk.operations].index("lock")
    for after in range(makes + 1):
        disk = FaultyDisk()
        disk.fail(PowerFailure(), after=after)
        with contextlib.suppress(PowerFailure):
            open_directory(disk)
        disk.kill()
        open_directory(disk)
        synced = {path for kind, path in disk.operations if kind == "sync_directory"}
        assert {"/", "/var", "/var/lib", PATH} <= synced, f"killed after {after} operations"


@pytest.mark.parametrize("lacks", ["nothing", "journal", "snapshots"])
def test_journal_and_snapshot_directories_are_synced_on_creation(lacks: str) -> None:
    """Otherwise a power failure could remove them, along with everything synced inside them."""
    disk = FaultyDisk()
    directory = open_directory(disk)
    if lacks != "nothing":  # deleted or not copied, because it was empty
        disk.kill()
        disk.directories.remove(f"{PATH}/{lacks}")
        disk.operations.clear()
        directory = open_directory(disk)
    for path in (directory.journal_directory, directory.snapshot_directory):
        made = disk.operations.index(("make_directory", path))
        assert ("sync_directory", PATH) in disk.operations[made:], path


def test_reopening_data_directory_syncs_only_direct_parent() -> None:
    disk = FaultyDisk()
    open_directory(disk).close()
    disk.operations.clear()
    open_directory(disk)
    synced = [path for kind, path in disk.operations if kind == "sync_directory"]
    assert synced[0] == "/var/lib"
    assert "/var" not in synced  # it may be on another disk, and no longer matters


@pytest.mark.parametrize("number", [errno.EACCES, errno.EINVAL, errno.EROFS])
def test_parent_directory_fsync_error_is_tolerated_for_existing_data_directory(number: int) -> None:
    class Mounts(FaultyDisk):
        def sync_directory(self, path: str) -> None:
            if path == "/var/lib":
                raise OSError(number, os.strerror(number), path)
            super().sync_directory(path)

    disk = Mounts()
    with pytest.raises(DataDirectoryError, match=errno.errorcode[number]):
        open_directory(disk)
    disk = Mounts()
    disk.make_directory(PATH)
    open_directory(disk).close()
    open_directory(disk)


def test_data_directory_path_ignores_trailing_slash() -> None:
    disk = FaultyDisk()
    directory = open_directory(disk, path=PATH + "/")
    assert directory.path == PATH
    disk.kill()
    assert open_directory(disk).identity == directory.identity


def test_data_directory_lock_excludes_second_process() -> None:
    disk = FaultyDisk()
    directory = open_directory(disk)
    with pytest.raises(DataDirectoryError, match="in use by another process") as raised:
        open_directory(disk)
    assert isinstance(raised.value, FatalError)
    directory.close()
    again = open_directory(disk)
    disk.kill()  # the lock is released when the process dies
    assert open_directory(disk).identity == again.identity


def test_data_directory_is_unlocked_after_name_mismatch_error() -> None:
    disk = FaultyDisk()
    open_directory(disk, "a").close()
    with pytest.raises(DataDirectoryError, match="belongs to replica 'a', not 'b'"):
        open_directory(disk, "b")
    open_directory(disk, "a")


@pytest.mark.parametrize("name", ["", "x" * 256, "é" * 128])
def test_data_directory_rejects_empty_or_overlong_replica_name(name: str) -> None:
    with pytest.raises(ValueError, match="name"):
        open_directory(FaultyDisk(), name)


def test_initial_members_are_durable_and_write_once() -> None:
    disk = FaultyDisk()
    directory = open_directory(disk)
    members = {"b": "2" * 32, "a": directory.identity, "ç": "3" * 32}
    directory.record_members(members)
    directory.record_members(dict(reversed(members.items())))
    assert directory.members == members
    with pytest.raises(DataDirectoryError, match="which conflict with"):
        directory.record_members({**members, "b": "4" * 32})
    disk.lose_power(random.Random(SEED))
    again = open_directory(disk)
    assert (again.members, again.identity) == (members, directory.identity)
    with pytest.raises(DataDirectoryError, match="which conflict with"):
        again.record_members({"a": directory.identity})
    assert again.members == members


def test_initial_members_must_include_own_replica_and_fit_limit() -> None:
    directory = open_directory(FaultyDisk())
    for members in ({}, {"b": directory.identity}, {"a": "0" * 32}):
        with pytest.raises(ValueError, match="do not include"):
            directory.record_members(members)
    with pytest.raises(ValueError, match="too many members"):
        directory.record_members({"a": directory.identity} | {f"m{i}": "1" * 32 for i in range(1000)})
    assert directory.members is None


def test_recorded_initial_members_are_immutable() -> None:
    directory = open_directory(FaultyDisk())
    given = {"a": directory.identity}
    directory.record_members(given)
    given["b"] = "?"
    members = directory.members
    assert members is not None
    with pytest.raises(TypeError):
        members["b"] = "?"  # type: ignore[index]
    assert directory.members == {"a": directory.identity}


@pytest.mark.parametrize("left", ["journal", "snapshots"])
def test_data_directory_with_data_but_no_identity_file_is_rejected(left: str) -> None:
    disk = FaultyDisk()
    directory = open_directory(disk)
    if left == "journal":
        Journal.open(
            disk=disk, directory=directory.journal_directory, segment_bytes=8192, snapshot=None
        ).close()
    else:
        disk.open(f"{directory.snapshot_directory}/snapshot-{1:020d}-{1:010d}.snap", create=True)
    directory.close()
    disk.remove(FILE)
    with pytest.raises(DataDirectoryError, match="corrupt or mixed"):
        open_directory(disk)
    assert FILE not in disk.files


@pytest.mark.parametrize("left", [None, "lost+found"])
@pytest.mark.parametrize("name", ["journal", "snapshots"])
def test_precreated_empty_subdirectory_is_accepted_in_new_data_directory(name: str, left: str | None) -> None:
    """An operator may put the journal on a separate disk."""
    disk = FaultyDisk()
    for path in (PATH, f"{PATH}/{name}"):
        disk.make_directory(path)
    if left is not None:
        disk.open(f"{PATH}/{name}/{left}", create=True).close()
    open_directory(disk).close()
    assert FILE in disk.files


def test_identity_file_bit_flip_or_truncation_is_detected() -> None:
    disk = FaultyDisk()
    directory = open_directory(disk)
    directory.record_members({"a": directory.identity, "b": "2" * 32})
    contents = disk.contents()
    good = contents[FILE]
    rng = random.Random(SEED)
    broken = [good[:length] for length in range(len(good))] + [good + b"\n"]
    for offset in range(len(good)):
        flipped = bytearray(good)
        flipped[offset] ^= 1 << rng.randrange(8)
        broken.append(bytes(flipped))
    for data in broken:
        disk.put({**contents, FILE: data})
        with pytest.raises(DataDirectoryError, match=FILE):
            open_directory(disk)
        assert disk.contents()[FILE] == data, f"seed {SEED}"


@pytest.mark.parametrize(
    ("fields", "message"),
    [
        ({"format": 1}, "run the release that last used it"),
        ({"format": "1"}, "no format version"),
        ({"identity": 5}, "invalid fields"),
        ({"name": None}, "invalid fields"),
        ({"members": ["a"]}, "invalid fields"),
        ({"members": {"a": 1}}, "invalid fields"),
    ],
)
def test_identity_file_with_unknown_format_or_invalid_fields_is_rejected(
    fields: dict[str, object], message: str
) -> None:
    disk = FaultyDisk()
    open_directory(disk)
    contents = disk.contents()
    text = json.dumps({**json.loads(contents[FILE].split(b"\n")[0]), **fields}).encode()
    disk.put({**contents, FILE: b"%s\n%08x\n" % (text, zlib.crc32(text))})
    with pytest.raises(DataDirectoryError, match=message):
        open_directory(disk)


def test_identity_file_that_is_not_json_object_is_rejected() -> None:
    disk = FaultyDisk()
    open_directory(disk)
    for text in (b"[]", b"null", b"{", b"\xff"):
        disk.put({FILE: b"%s\n%08x\n" % (text, zlib.crc32(text))})
        with pytest.raises(DataDirectoryError, match=FILE):
            open_directory(disk)


@pytest.mark.parametrize("number", [errno.ENOSPC, errno.EROFS, errno.EACCES, errno.EIO])
def test_unwritable_data_directory_fails_open_with_errno_and_path(number: int) -> None:
    for new in (True, False):
        for after in range(100):
            disk = FaultyDisk()
            identity = None
            if not new:
                identity = open_directory(disk).identity
                disk.kill()
            disk.operations.clear()
            disk.fail_with(number, after=after)
            try:
                open_directory(disk, seed=2)
            except DataDirectoryError as error:
                if errno.errorcode[number] not in str(error) or PATH not in str(error):
                    pytest.fail(f"unclear error message: {error}")
            else:
                if after < len(disk.operations) and disk.operations[after] == ("sync_directory", "/var/lib"):
                    continue  # the parent directory may belong to another user
                assert after > 5
                break
            disk.heal()
            found = open_directory(disk, seed=3).identity
            assert identity in (None, found)
        else:
            pytest.fail("no run completed without an injected fault")


def test_identity_and_initial_members_survive_power_loss_at_any_step() -> None:
    """An identity that was returned is durable, and so are recorded members."""
    for seed in range(examples(200)):
        rng = random.Random(seed)
        disk = FaultyDisk()
        identity = members = None
        for attempt in range(8):
            disk.fail(PowerFailure(), after=rng.randint(0, 18))
            try:
                directory = open_directory(disk, seed=seed * 100 + attempt)
                assert identity in (None, directory.identity), f"seed {seed}"
                assert members is None or directory.members == members, f"seed {seed}"
                identity = directory.identity
                directory.record_members({"a": identity, "b": "2" * 32})
                members = directory.members
            except PowerFailure:
                pass
            if rng.random() < 0.7:
                disk.lose_power(rng)
            else:
                disk.kill()
        assert identity in (None, open_directory(disk).identity), f"seed {seed}"


def test_joining_replica_id_includes_identity_suffix() -> None:
    disk = FaultyDisk()
    directory = DataDirectory.open(disk=disk, rng=SeededRng("x"), path=PATH, name="a", joins=True)
    assert directory.id == f"a~{directory.identity[:8]}"
    directory.record_members({"b": "2" * 32})  # it is not an initial member
    disk.kill()
    assert open_directory(disk).id == directory.id
    assert open_directory(FaultyDisk()).id == "a"


def test_empty_data_directory_can_switch_between_bootstrap_and_join() -> None:
    for joins in (True, False):
        disk, rng = FaultyDisk(), SeededRng("x")
        first = DataDirectory.open(disk=disk, rng=rng, path=PATH, name="a", joins=joins)
        disk.kill()
        second = DataDirectory.open(disk=disk, rng=rng, path=PATH, name="a", joins=not joins)
        assert second.identity != first.identity  # peers may already know the first identity
        assert tagged_salt(second.identity) == tagged_salt(first.identity)  # the blank log stays usable
        assert (second.id == "a") == joins
        disk.kill()
        assert DataDirectory.open(disk=disk, rng=rng, path=PATH, name="a", joins=not joins).id == second.id


def test_data_directory_of_first_release_cannot_switch_between_bootstrap_and_join() -> None:
    for joins in (True, False):
        disk = FaultyDisk()
        DataDirectory.open(disk=disk, rng=SeededRng("x"), path=PATH, name="a", joins=joins)
        disk.kill()
        fields = read_fields(disk, FILE)
        del fields["fresh"]  # release 0.1.0 does not store it
        write_fields(disk, FILE, fields)
        with pytest.raises(DataDirectoryError, match="was created"):
            DataDirectory.open(disk=disk, rng=SeededRng("x"), path=PATH, name="a", joins=not joins)


def test_data_directory_of_removed_member_cannot_be_reopened() -> None:
    disk = FaultyDisk()
    directory = open_directory(disk)
    directory.record_exclusion("")
    disk.lose_power(random.Random(SEED))
    with pytest.raises(DataDirectoryError, match="removed from its cluster"):
        open_directory(disk)


def test_identity_file_of_previous_format_is_readable() -> None:
    disk = FaultyDisk()
    identity = open_directory(disk).identity
    contents = disk.contents()
    fields = json.loads(contents[FILE].split(b"\n")[0])
    text = json.dumps({key: fields[key] for key in ("identity", "members", "name")} | {"format": 2}).encode()
    disk.put({**contents, FILE: b"%s\n%08x\n" % (text, zlib.crc32(text))})
    directory = open_directory(disk)
    assert (directory.identity, directory.id) == (identity, "a")
