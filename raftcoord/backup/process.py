"""The process with which a replica takes a backup by itself: `python -m raftcoord.backup.process ORDER`.

The folder may be on a network disk that hangs, is full or is away. Then this process waits or fails, and the
replica goes on. It writes the answer to standard output, as JSON.

Invariants:
  1. A backup gets its name when it is whole, and only then older ones go (`backup_file.py`, `lineage.py`).
  2. On the disk of the data folder, it leaves room for the replica.
"""

from __future__ import annotations

import contextlib
import os
import shutil
import signal
import sys
from typing import Any, Final, NoReturn

import msgspec

from raftcoord.backup.backup_file import BackupError, BackupInfo, BackupWriter, check_target
from raftcoord.backup.lineage import Rotation, check_replacement
from raftcoord.runtime.clock import wall_clock_ms

FILE_NAME: Final = "store.backup"
PIECE_BYTES: Final = 1024 * 1024
ROOM_BYTES_MIN: Final = 256 * 1024 * 1024  # or twice the size of the store, if that is more
_NICENESS: Final = 10


class Order(msgspec.Struct, frozen=True, kw_only=True):
    """What the replica wants.

    Attributes:
        takes: make a backup of the snapshot at standard input; else only tell the age of the newest one.
        folder, keep: where the backups are, and how many.
        info: about the new one.
    """

    takes: bool
    folder: str
    keep: int
    data_dir: str
    info: BackupInfo


def main(arguments: list[str]) -> int:
    """Carry out an order."""
    for number in (signal.SIGTERM, signal.SIGINT):
        signal.signal(number, _end)
    if sys.platform != "win32":
        os.nice(_NICENESS)
    order = msgspec.json.decode(arguments[0], type=Order)
    path = os.path.join(order.folder, FILE_NAME)
    rotation = Rotation(path, order.keep)
    try:
        check_target(path)
        answer = _take(order, rotation) if order.takes else {"ago_s": _ago_s(order, rotation)}
    except (BackupError, OSError) as error:
        answer = {"error": str(error)}
    sys.stdout.buffer.write(msgspec.json.encode(answer))
    return 0


def _end(number: int, frame: object) -> NoReturn:
    """Remove what is unfinished."""
    raise SystemExit(128 + number)


def _ago_s(order: Order, rotation: Rotation) -> float | None:
    """Return how old the newest backup of this cluster is; None if there is none."""
    now_ms = wall_clock_ms()
    newest = rotation.newest_of(order.info, now_ms)
    return None if newest is None else (now_ms - newest.taken_at_ms) / 1000


def _take(order: Order, rotation: Rotation) -> dict[str, Any]:
    path, info = rotation.path_at(order.info.taken_at_ms), order.info
    _check_room(order)
    with BackupWriter(str(path), info) as writer:
        while data := sys.stdin.buffer.read(PIECE_BYTES):
            writer.add(data)
        check_replacement(str(path), writer.part)
        writer.finish()
    answer: dict[str, Any] = {"path": str(path)}
    try:
        answer["objection"] = rotation.objection(path)
        if answer["objection"] is None:
            rotation.remove_oldest(path)
        rotation.remove_unfinished(path)
    except OSError as error:
        answer["objection"] = str(error)
    return answer


def _check_room(order: Order) -> None:
    """Raise OSError if the replica would lack the room that the backup takes."""
    with contextlib.suppress(FileNotFoundError):  # the replica will notice
        if os.stat(order.folder).st_dev != os.stat(order.data_dir).st_dev:
            return
        free_bytes, size_bytes = shutil.disk_usage(order.folder).free, order.info.size_bytes
        if free_bytes < size_bytes + max(2 * size_bytes, ROOM_BYTES_MIN):
            raise OSError(
                f"{order.folder} is on the disk of the data folder, which has only {free_bytes:,} bytes "
                "left: set backup_dir to a folder on another disk"
            )


if __name__ == "__main__":
    sys.exit(main(sys.argv[1:]))
