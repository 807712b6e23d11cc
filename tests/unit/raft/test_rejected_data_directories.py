"""If part of a data directory is rejected, the state machine keeps nothing from its snapshot."""

from collections.abc import Iterable

import pytest

from raftcoord.storage.errors import FatalError
from simulator.faults.bit_rot import JOURNAL
from tests.support.autojump_loop import until
from tests.support.engine_cluster import Member, SlowValues, cluster

SNAPSHOTS = "/data/snapshots"


class OneByOne(SlowValues):
    """Restores slice by slice, like the real state machine."""

    def restore(self, chunks: Iterable[bytes]) -> None:
        self.applied = []
        for chunk in chunks:
            self.applied.append(bytes(chunk[1:]))


def corrupt(member: Member, directory: str, value: bytes) -> None:
    """Flip a bit of a value in a file in the given directory."""
    (inode,) = (
        inode
        for path, inode in member.disk.files.items()
        if path.startswith(directory) and value in inode.current
    )
    for data in (inode.current, inode.durable):
        data[data.rfind(value)] ^= 1


@pytest.mark.parametrize("place", [(SNAPSHOTS, b"second"), (JOURNAL, b"third")])
async def test_corrupt_data_directory_leaves_state_machine_empty(place: tuple[str, bytes]) -> None:
    async with cluster("a", trailing_log_bytes=0) as members:
        member = members["a"]
        await members.write(b"first")
        await members.write(b"second")
        await member.engine.snapshot()
        await members.write(b"third")
        await members.write(b"fourth")
        await member.kill()
        corrupt(member, *place)
        values = OneByOne()
        with pytest.raises(FatalError):
            await member.start(values)
        assert values.applied == []
        assert not member.disk.open_files


async def test_corrupt_snapshot_heals_without_leftover_partial_state() -> None:
    async with cluster(trailing_log_bytes=0) as members:
        await members.write(b"first")
        await members.write(b"second")
        await members.agree()
        (member, _) = await members.followers()
        await member.engine.snapshot()
        await member.kill()
        corrupt(member, SNAPSHOTS, b"second")
        values = OneByOne()
        await member.start(values)
        await members.write(b"third")
        await until(lambda: b"third" in values.applied)
        assert values.applied == [b"first", b"second", b"third"]


async def test_rejected_snapshot_file_is_closed(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    def refuse(values: SlowValues, chunks: Iterable[bytes]) -> None:
        next(iter(chunks))
        raise ValueError("install raftcoord 7.0.0 or newer")

    async with cluster("a") as running:
        await running.write(b"1", b"2")
        await running["a"].engine.snapshot()
        await running["a"].engine.stop()
        monkeypatch.setattr(SlowValues, "restore", refuse)
        with pytest.raises(FatalError, match=r"install raftcoord 7\.0\.0 or newer"):
            await running["a"].start()
        assert not running["a"].disk.open_files
