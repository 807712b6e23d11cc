"""Reads facts from an image of a simulated disk, for the fault injectors and their checks."""

import contextlib
import json
from typing import Any

from raftcoord.members.membership import Membership
from raftcoord.members.membership_log import salvage_membership
from raftcoord.testing.world.faulty_disk import FaultyDisk
from simulator.faults.bit_rot import BOOT_HISTORY_PATH, JOURNAL, SNAPSHOTS
from simulator.faults.damage import Image


def disk_from(image: Image) -> FaultyDisk:
    """Return a new disk with these files."""
    disk = FaultyDisk()
    disk.put(dict(image))
    for directory in JOURNAL, SNAPSHOTS:  # an image has only files, so recreate empty directories
        disk.make_directory(directory)
    return disk


def copy_of(disk: FaultyDisk) -> FaultyDisk:
    """Return a copy of a disk, including its bad sectors."""
    copy = disk_from(disk.contents())
    for path, inode in disk.files.items():
        copy.files[path].lost = set(inode.lost)
    return copy


def fields_of(image: Image, path: str) -> dict[str, Any]:
    """Return the fields of a metadata file; empty if it is missing or corrupt."""
    stored: dict[str, Any] = {}
    with contextlib.suppress(ValueError):
        stored = json.loads(image.get(path, b"").split(b"\n")[0])
    return stored


def membership_in(image: Image) -> Membership:
    """Return the latest configuration in an intact data directory."""
    return salvage_membership(disk_from(image), "/data") or Membership()


def has_seen_later_boot(witness: Image, replica_id: str, image: Image) -> bool:
    """Whether `witness` remembers a boot of the replica that the replica's `image` lacks."""
    seen = fields_of(witness, BOOT_HISTORY_PATH).get("met", {}).get(replica_id)
    return bool(seen) and seen[1] not in fields_of(image, BOOT_HISTORY_PATH).get("starts", [])
