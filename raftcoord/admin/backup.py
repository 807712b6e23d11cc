"""Downloads a backup from the leader.

Invariants:
  1. All bytes of a backup come from one replica. If that replica fails, the download restarts from the next
     leader.
  2. The backup is verified before it gets its final name. If the snapshot was corrupted on the replica's
     disk, the replica writes a new one for the next attempt.
"""

from __future__ import annotations

import contextlib
import os
from collections.abc import Callable
from typing import Any, Final, TypeAlias

from raftcoord.admin.clusters import Cluster
from raftcoord.admin.observer import ObserveError, ReplicaConnection, RequestRefused
from raftcoord.backup.backup_file import BackupError, BackupInfo, BackupWriter, check_target
from raftcoord.backup.lineage import check_replacement
from raftcoord.protocol.errors import Code, NotConnected, RequestImpossible
from raftcoord.runtime.clock import wall_clock_ms

ATTEMPTS: Final = 3
CHUNK_TIMEOUT_S: Final = 30.0
_KEY_BYTES: Final = 16

ReachLeader: TypeAlias = Callable[[str, bytes], tuple[ReplicaConnection, Any, Cluster]]


def take_backup(
    reach_leader: ReachLeader, path: str, progress: Callable[[int, int], object] | None = None
) -> BackupInfo:
    """Implement `Admin.backup`, with up to `ATTEMPTS` downloads."""
    check_target(path)  # fail before the leader writes a snapshot
    problems = []
    # All attempts share the key: if only the connection broke, the replica still has the snapshot open.
    key, taken_at_ms = os.urandom(_KEY_BYTES), wall_clock_ms()
    for _ in range(ATTEMPTS):
        try:
            return _fetch(reach_leader, path, key, taken_at_ms, progress or (lambda done, total: None))
        except ObserveError as error:
            problems.append(str(error))
    raise NotConnected(f"no replica sent a complete backup: {'; '.join(problems)}")


def _fetch(
    reach_leader: ReachLeader, path: str, key: bytes, taken_at_ms: int, progress: Callable[[int, int], object]
) -> BackupInfo:
    """Download a backup from the current leader. Raises ObserveError if the attempt can be retried."""
    connection, snapshot, cluster = reach_leader("backup_begin", key)
    with connection:

        def send_request(request: str, *arguments: Any) -> Any:
            return connection.ask(request, key, *arguments, timeout_s=CHUNK_TIMEOUT_S)

        try:
            while snapshot is None:  # the leader is still writing it
                snapshot = _poll_snapshot(connection, key)
            # Ignore fields added by later releases.
            known_fields = {
                name: value for name, value in snapshot.items() if name in BackupInfo.__struct_fields__
            }
            info = BackupInfo(
                **known_fields,
                taken_at_ms=taken_at_ms,
                address=connection.address,
                founders=cluster.founders,
                seen=cluster.identities,
            )
            with BackupWriter(path, info) as writer:
                while writer.written_bytes < info.size_bytes:
                    data = send_request("backup_read", writer.written_bytes)
                    if not data:
                        raise ObserveError(f"{connection.address}: its snapshot is truncated")
                    writer.add(data)
                    progress(writer.written_bytes, info.size_bytes)
                check_replacement(path, writer.temp_path)
                try:
                    writer.finish()
                except BackupError as error:  # the next attempt gets a new snapshot
                    raise ObserveError(f"{connection.address}: its snapshot is corrupt") from error
        finally:
            with contextlib.suppress(ObserveError):  # the replica closes the file after a timeout anyway
                send_request("backup_end")
    return info


def _poll_snapshot(connection: ReplicaConnection, key: bytes) -> dict[str, Any] | None:
    """Return the snapshot's metadata, or None if it is still being written."""
    try:
        snapshot: dict[str, Any] | None = connection.ask("backup_begin", key, timeout_s=CHUNK_TIMEOUT_S)
    except RequestRefused as error_response:
        if error_response.code == Code.REFUSED:  # no retry: the next leader would need a snapshot too
            raise RequestImpossible(str(error_response.payload)) from None
        raise
    return snapshot
