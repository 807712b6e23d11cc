"""Rolls back two of three replicas in a manual cluster, so that its history forks."""

from raftcoord.storage.journal.memory_log import UNCOMMITTED_COMMANDS_MAX
from raftcoord.testing.world.faulty_disk import FaultyDisk
from tests.support.manual_world import World

LONG = UNCOMMITTED_COMMANDS_MAX + 1


def commit(cluster: World, leader: str, value: bytes, count: int) -> None:
    writes = cluster.write(leader, *[value] * count)
    cluster.settle(0.3)
    assert all(write.is_acked for write in writes)


def fork(cluster: World, *, lost: int, new: int, elections: str = "", compacted: str = "") -> None:
    """Leave C partitioned with the original history, in which `elections` preceded the `lost` writes."""
    images = {name: cluster[name].disk_state() for name in "AB"}
    for name in elections:
        cluster.isolate(cluster.leaders()[0])
        cluster.settle(2)
        cluster.join()
        cluster.elect(name)
    commit(cluster, cluster.leaders()[0], b"lost", lost)
    for name, image in images.items():
        cluster.crash(name)
        cluster[name].set_disk_state(image)
    cluster.restart("A")
    cluster.restart("B", "A")
    cluster.elect("A", "AB")
    commit(cluster, "A", b"new", new)
    for name in compacted:
        cluster[name].snapshot()


def leave_free(disk: FaultyDisk, free_bytes: int) -> None:
    disk.capacity_bytes = sum(len(inode.current) for inode in set(disk.files.values())) + free_bytes


def reconnect(cluster: World) -> None:
    cluster.join()
    cluster.settle(0.5)
