"""The fault-injecting disks and the fault schedule."""

from itertools import pairwise
from pathlib import Path

import pytest

from jepsen_tests import __main__ as command_line
from jepsen_tests.hosts.disks import FaultyDisk, VolatileDisk
from jepsen_tests.nemesis import FAMILIES
from jepsen_tests.schedule import HEALED_BEFORE_END_S, check_fault_coverage, plan_faults
from jepsen_tests.settings import Settings
from raftcoord.runtime import Disk, RealDisk

pytestmark = pytest.mark.slow


def write(disk: Disk, path: str, data: bytes, *, sync: bool) -> None:
    file = disk.open(path, create=not disk.exists(path))
    file.pwrite(data, 0)
    if sync:
        file.sync()
    assert file.pread(len(data), 0) == data
    file.close()


class TestVolatileDisk:
    """A new `VolatileDisk` on the same directory shows what survives a power loss."""

    def test_volatile_disk_keeps_synced_contents_after_power_loss(self, tmp_path: Path) -> None:
        disk, path = VolatileDisk(), f"{tmp_path}/a"
        write(disk, path, b"old", sync=True)
        disk.sync_directory(str(tmp_path))
        write(disk, path, b"new", sync=True)
        write(disk, path, b"lost" * 1000, sync=False)
        found = VolatileDisk().open(path).pread(3, 0)
        assert found in (b"new", b"los")  # part of the write may have been flushed early

    def test_volatile_disk_loses_some_unsynced_writes(self, tmp_path: Path) -> None:
        disk = VolatileDisk()
        for number in range(40):
            write(disk, f"{tmp_path}/{number}", b"x", sync=False)
        disk.sync_directory(str(tmp_path))
        sizes = [VolatileDisk().open(f"{tmp_path}/{number}").size() for number in range(40)]
        assert 0 < sum(sizes) < 40

    def test_volatile_disk_reverts_renames_without_directory_sync(self, tmp_path: Path) -> None:
        disk, directory = VolatileDisk(), str(tmp_path)
        write(disk, f"{directory}/a", b"1", sync=True)
        write(disk, f"{directory}/b", b"2", sync=True)
        disk.sync_directory(directory)
        write(disk, f"{directory}/new", b"3", sync=True)
        disk.rename(f"{directory}/new", f"{directory}/a")
        disk.remove(f"{directory}/b")
        assert disk.list_directory(directory) == ["a"]
        assert disk.open(f"{directory}/a").pread(9, 0) == b"3"
        after = VolatileDisk()
        assert after.list_directory(directory) == ["a", "b"]
        assert after.open(f"{directory}/a").pread(9, 0) == b"1"

    def test_volatile_disk_keeps_renames_after_directory_sync(self, tmp_path: Path) -> None:
        disk, directory = VolatileDisk(), str(tmp_path)
        for name in ("a", "b"):
            write(disk, f"{directory}/{name}", name.encode(), sync=True)
        disk.rename(f"{directory}/b", f"{directory}/a")
        write(disk, f"{directory}/b", b"c", sync=True)
        disk.sync_directory(directory)
        after = VolatileDisk()
        assert [after.open(f"{directory}/{name}").pread(9, 0) for name in ("a", "b")] == [b"b", b"c"]

    @pytest.mark.parametrize(
        ("synced", "left"), [((), ("a", "")), (("to",), ("a", "a")), (("to", "from"), ("", "a"))]
    )
    def test_volatile_disk_never_loses_file_moved_between_directories(
        self, tmp_path: Path, synced: tuple[str, ...], left: tuple[str, str]
    ) -> None:
        disk, directories = VolatileDisk(), [f"{tmp_path}/from", f"{tmp_path}/to"]
        for directory in directories:
            disk.make_directory(directory)
        write(disk, f"{directories[0]}/a", b"1", sync=True)
        disk.sync_directory(directories[0])
        disk.rename(f"{directories[0]}/a", f"{directories[1]}/a")
        assert [disk.list_directory(directory) for directory in directories] == [[], ["a"]]
        for name in synced:
            disk.sync_directory(f"{tmp_path}/{name}")
        after = VolatileDisk()
        assert tuple("".join(after.list_directory(directory)) for directory in directories) == left
        for directory, name in zip(directories, left, strict=True):
            assert not name or after.open(f"{directory}/a").pread(9, 0) == b"1"


def test_faulty_disk_injects_enospc_and_eio_on_demand(tmp_path: Path) -> None:
    reported = tmp_path / "told"
    disk = FaultyDisk(RealDisk(), reported)
    file = disk.open(f"{tmp_path}/a", create=True)
    file.pwrite(b"x", 0)
    file.sync()
    for kind, reason in (("full", "No space left"), ("error", "Input/output error")):
        reported.write_text(kind)
        with pytest.raises(OSError, match=reason):
            file.sync()
        with pytest.raises(OSError, match=reason):
            disk.open(f"{tmp_path}/b", create=True)
    reported.write_text("full")
    with pytest.raises(OSError, match="No space left"):
        file.pwrite(b"y", 1)
    with pytest.raises(OSError, match="No space left"):
        file.resize(2)
    file.resize(0)
    reported.unlink()
    file.sync()


def test_jepsen_fault_schedule_is_deterministic_per_seed() -> None:
    families = sorted(FAMILIES)
    assert plan_faults(7, families, 60) == plan_faults(7, families, 60) != plan_faults(8, families, 60)


@pytest.mark.parametrize("family", sorted(FAMILIES))
def test_jepsen_fault_schedule_fits_time_limit_and_covers_all_faults(family: str) -> None:
    planned = plan_faults(3, [family], 200)
    assert {one.name for one in planned} == FAMILIES[family].faults.keys()
    assert all(one.at_s + one.duration_s <= 200 - HEALED_BEFORE_END_S for one in planned)
    assert all(one.at_s + one.duration_s < after.at_s for one, after in pairwise(planned))


def test_make_jepsen_schedules_every_corruption_fault(monkeypatch: pytest.MonkeyPatch) -> None:
    runs: list[Settings] = []
    monkeypatch.setattr(command_line, "run_matrix", lambda planned, *_: runs.extend(planned))
    command_line.main(["matrix", "--diagonal", "--time-limit", "50"])
    assert len(runs) == 28
    planned = {(one.family, one.name) for run in runs for one in plan_faults(run.seed, run.nemesis, 50)}
    assert {
        (name, fault) for name in ("damage", "folders", "wear") for fault in FAMILIES[name].faults
    } <= planned


def test_jepsen_year_nemesis_requires_each_fault_once_in_order() -> None:
    planned = plan_faults(3, ["year"], 150)
    assert [one.name for one in planned] == [*FAMILIES["year"].faults]
    assert not check_fault_coverage(["year"], planned, [])
    assert check_fault_coverage(["year"], planned, planned[3:4])


def test_jepsen_flags_run_with_too_many_skipped_faults() -> None:
    planned = plan_faults(3, ["kill", "members"], 60)
    members = [one for one in planned if one.family == "members"]
    few, most = members[: len(members) // 2], members[1:]
    assert not check_fault_coverage(["kill", "members"], planned, few)
    [doubt] = check_fault_coverage(["kill", "members"], planned, most)
    assert doubt.startswith(f"1 of {len(members)} planned faults of members")
    assert check_fault_coverage(
        ["upgrades"], plan_faults(3, ["upgrades"], 10), []
    )  # the run is too short for any fault
