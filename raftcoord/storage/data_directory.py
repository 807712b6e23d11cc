"""The data folder of one replica: its lock, the replica's identity, and what it must never forget.

    lock           locked for as long as a process uses the folder
    identity       format, identity, id, name, members, removed, and what is optional; see small_files.py
    journal/       see journal.py
    snapshots/     see snapshot_store.py
    differs        only if the state differed from that of the others; see server/health/quarantine.py
    given_up/      an earlier folder of this replica that was of no use any more; see giving_up.py

Invariants:
  1. An identity is drawn once, is durable before any other replica learns it, and never changes. So a replica
     with this identity has this folder, and all data that was ever made durable in it.
  2. The members with which the cluster began are stored once, and are durable before the replica takes part.
     All replicas of a cluster have the same ones, also those that came later: they tell clusters apart.
  3. A folder with data but without an identity never gets a new one: its log belongs to another identity.
  4. A replica that was removed from its cluster stays out: its folder says so, and cannot be opened again.
     So does one that has founded a second cluster beside the one to which it belongs.
"""

from __future__ import annotations

import errno
import logging
from collections.abc import Callable, Collection, Mapping
from types import MappingProxyType
from typing import Any, Final

import msgspec
from msgspec.structs import replace

from raftcoord.runtime import Disk, File, Rng
from raftcoord.storage.eligibility import Condition, Diagnosis
from raftcoord.storage.errors import ADVICE_DAMAGED, DataDirectoryDamaged, FatalError, os_error_text
from raftcoord.storage.metadata_file import read_fields, write_fields
from raftcoord.storage.rejoin import archive_for_rejoin, clear_rejoin_marker
from raftcoord.version import __version__

FORMAT_VERSION: Final = 3
_FORMAT_WITHOUT_ID: Final = 2  # can be read
QUARANTINE_FILE: Final = "differs"
NAME_BYTES_MAX: Final = 255
MEMBERS_MAX: Final = 1000
_IDENTITY_BYTES: Final = 16
_ID_DIGITS: Final = 8  # of the identity, in the id of a replica that joins
# In such a folder this process may not sync names, or cannot: others have made what is there, e.g. a mount.
_FOREIGN_DIRECTORY_ERRNOS: Final = frozenset({errno.EACCES, errno.EPERM, errno.EROFS, errno.EINVAL})

logger = logging.getLogger(__name__)


class DataDirectoryError(FatalError):
    """The data folder cannot be used; the message says why and what to do."""


class MetadataFileDamaged(DataDirectoryDamaged, DataDirectoryError):
    """A file of the folder that is neither journal nor snapshot is damaged."""

    def __init__(self, data_dir: str, path: str, error: object) -> None:
        super().__init__(f"data folder {data_dir}: {path}: {error}; {ADVICE_DAMAGED}")


class Excluded(DataDirectoryError):
    """The replica with this folder must stay out of its cluster."""

    is_final = True

    def __init__(self, text: str, conditions: Condition) -> None:
        super().__init__(text)
        self.conditions = conditions


class RestartRequired(DataDirectoryError):
    """This replica has an empty folder, and members of a cluster await it: start it again, to join them."""


class _UnsupportedFormat(ValueError):
    """The folder was used by another release."""


class Owner(
    msgspec.Struct,
    frozen=True,
    kw_only=True,
    omit_defaults=True,
    rename={"is_fresh": "fresh", "is_guarded": "guarded", "is_copy": "copy"},
):
    """The contents of the identity file: the replica to which a folder belongs.

    Older releases do not know all of the optional ones, and drop the others. So they are stored only if they
    say something, and without them nothing is forbidden that those releases allow.

    Attributes:
        is_fresh: the replica began with an empty folder, and not with data of an older cluster.
        second: why this folder is that of a second cluster, and what to do.
        join: the peer addresses of members, if the replica has begun again and its settings name none.
        is_guarded: others must prove the secret before this replica tells them anything.
        release: the one that has begun this folder; "" before 0.3.0.
        older: where the voters of the cluster were from which the data comes, until this one first serves.
            One without a known address is in it as "".
        is_copy: that cluster ran on when this one began: it is sent away by nobody.
        id: the name for the consensus, which no other folder has: see `id_of`.
        identity: 32 hexadecimal digits that no other folder has.
        members: the identities of those with whom the cluster began, by name; None before they were stored.
    """

    is_fresh: bool = False
    second: str = ""
    join: tuple[str, ...] = ()
    is_guarded: bool = False
    release: str = ""
    older: tuple[str, ...] = ()
    is_copy: bool = False
    format: int
    id: str
    identity: str
    members: dict[str, str] | None
    name: str
    removed: bool

    @property
    def has_bootstrapped(self) -> bool:
        """Whether it has founded its cluster with a release from 0.3.0 on, and from an empty folder."""
        return bool(self.release) and self.id == self.name


def read_owner(disk: Disk, path: str) -> Owner:
    """Read whose folder this is, without changing it.

    Raises:
        ValueError: the file is damaged, or of a newer format.
        OSError: there is no such file, or it cannot be read.
    """
    fields = read_fields(disk, f"{path}/identity")
    if not isinstance(fields, dict) or not isinstance(fields.get("format"), int):
        raise ValueError("the file is damaged: it has no format version")
    if fields["format"] not in (_FORMAT_WITHOUT_ID, FORMAT_VERSION):
        raise _UnsupportedFormat(
            f"the folder has format {fields['format']}, this release knows {FORMAT_VERSION}: "
            "start the release that last used it, or a newer one"
        )
    absent = {"id": fields.get("name"), "removed": False}
    try:
        return msgspec.convert({**absent, **fields, "format": FORMAT_VERSION}, Owner)
    except msgspec.ValidationError as error:
        raise ValueError(f"the file is damaged: its fields make no sense ({error})") from None


class DataDirectory:
    """A locked data folder; made by `open`."""

    def __init__(self, *, disk: Disk, path: str, lock: File, owner: Owner) -> None:
        self.disk, self.path, self._lock = disk, path, lock
        self.name, self.identity = owner.name, owner.identity
        self.journal_directory, self.snapshot_directory = f"{path}/journal", f"{path}/snapshots"
        self.file_path = f"{path}/identity"
        self.owner = owner

    def __repr__(self) -> str:
        formed = self.owner.members is not None
        return f"<DataDirectory {self.path!r} name={self.name!r} identity={self.identity} formed={formed}>"

    @classmethod
    def open(cls, *, disk: Disk, rng: Rng, path: str, name: str, joins: bool = False) -> DataDirectory:
        """Lock the folder and read its identity; a new or empty folder gets one for `name`.

        Args:
            joins: the replica does not form a cluster, but comes to one that exists.

        Raises:
            DataFolderError: the folder is in use, unreadable, full, damaged, or belongs to another replica.
            ValueError: the name is empty or too long.
        """
        return cls._open(
            disk, path, name, lambda path: _load_or_create_identity(disk, rng, path, name, joins)
        )

    @classmethod
    def create(
        cls, *, disk: Disk, rng: Rng, path: str, name: str, older: tuple[str, ...] = ()
    ) -> DataDirectory:
        """Lock a new folder for the first replica of a new cluster, which is filled before it starts.

        The identity file is only written by `record_members`. Until then, no replica starts with the folder
        once it has a journal: it may not be complete.

        Args:
            older: see the attribute.

        Raises:
            DataFolderError, ValueError: as for `open`; also if the folder holds the data of a replica.
        """

        def draw(path: str) -> Owner:
            if any(
                disk.exists(f"{path}/{name}") for name in ("identity", QUARANTINE_FILE)
            ) or _directory_with_data(disk, path):
                raise DataDirectoryError(
                    f"data folder {path} already holds the data of a replica: name a new folder; if it is "
                    "what an interrupted command left, delete it"
                )
            return _new_owner(rng, name, joins=False, older=older)

        return cls._open(disk, path, name, draw)

    @classmethod
    def _open(cls, disk: Disk, path: str, name: str, claim: Callable[[str], Owner]) -> DataDirectory:
        if not 0 < len(name.encode()) <= NAME_BYTES_MAX:
            raise ValueError(f"a replica's name has 1 to {NAME_BYTES_MAX} bytes, not {len(name.encode())}")
        path = path.rstrip("/") or "/"
        try:
            _make_durably(disk, path)
            lock = _lock(disk, path)
        except OSError as error:
            raise _unusable(path, error) from error
        try:
            owner = claim(path)
            data_directory = cls(disk=disk, path=path, lock=lock, owner=owner)
            for directory in (data_directory.journal_directory, data_directory.snapshot_directory):
                disk.make_directory(directory)
            disk.sync_directory(path)
        except OSError as error:
            lock.close()
            raise _unusable(path, error) from error
        except BaseException:
            lock.close()
            raise
        logger.info("data_folder_opened folder=%r", data_directory)
        return data_directory

    @property
    def id(self) -> str:
        """See `Owner`."""
        return self.owner.id

    @property
    def members(self) -> Mapping[str, str] | None:
        """See `Owner`."""
        members = self.owner.members
        return None if members is None else MappingProxyType(members)

    def record_first_serve(self, *, is_copy: bool) -> None:
        """Store durably that this cluster serves from now on, and whether an older one does as well."""
        self._store(replace(self.owner, older=(), is_copy=is_copy))

    def record_members(self, members: Mapping[str, str]) -> None:
        """Store with whom the cluster began, durably. Storing the same members again does nothing.

        Raises:
            DataFolderError: other members were stored before, or the disk failed.
            ValueError: this replica should be among them and is not, or there are too many.
        """
        if self.id == self.name and members.get(self.name) != self.identity:
            raise ValueError(f"{dict(members)} does not hold {self.name!r} as {self.identity}")
        if len(members) > MEMBERS_MAX:
            raise ValueError(f"{len(members)} members; at most {MEMBERS_MAX}")
        if self.owner.members is not None:
            if self.owner.members == members:
                return
            raise DataDirectoryError(
                f"data folder {self.path}: its members are {self.owner.members}, "
                f"which {dict(members)} would contradict"
            )
        self._store(replace(self.owner, members=dict(sorted(members.items()))))

    def prepare_rejoin(self, addresses: Collection[str]) -> RestartRequired:
        """Store that this replica, whose folder is still empty, joins members at these addresses.

        Raises:
            DataFolderError: the folder is another one by now, as a mount came late; or the disk failed.
        """
        try:
            is_same = read_owner(self.disk, self.path) == self.owner
        except (OSError, ValueError):
            is_same = False
        if not is_same:
            raise DataDirectoryError(f"data folder {self.path} was replaced while it was in use: start again")
        own_id = id_of(self.name, self.identity, joins=True)
        self._store(replace(self.owner, id=own_id, join=tuple(addresses)))
        return RestartRequired(
            f"replica {self.name!r} joins the cluster that awaits it, with an empty data folder"
        )

    def record_preauth_required(self) -> None:
        """Store durably that others must prove the secret first. Raises DataFolderError if the disk fails."""
        self._store(replace(self.owner, is_guarded=True))

    def rewrite(self) -> None:
        """See `MetadataFile`."""
        self._store(self.owner)

    def record_exclusion(self, reason: str) -> None:
        """Store durably that this folder must not be used. Raises DataFolderError if the disk fails.

        Args:
            why: empty if its replica was removed.
        """
        self._store(replace(self.owner, removed=True, second=reason))

    def _store(self, owner: Owner) -> None:
        try:
            _store(self.disk, self.path, owner)
        except OSError as error:
            raise _unusable(self.path, error) from error
        self.owner = owner

    def close(self) -> None:
        """Release the lock."""
        self._lock.close()


def id_of(name: str, identity: str, *, joins: bool) -> str:
    """Return the id of a replica: its name if the cluster began with it, else one that its identity makes
    unique.

    So everybody knows the id from what a replica says of itself, and nobody has to choose one.
    """
    return f"{name}~{identity[:_ID_DIGITS]}" if joins else name


def _unusable(path: str, error: OSError) -> DataDirectoryError:
    return DataDirectoryError(f"data folder {path} cannot be used: {os_error_text(error)}")


def _make_durably(disk: Disk, path: str) -> None:
    """Make the folder with its parents, durably.

    Names may not be durable although they exist: an earlier start was killed here, or an operator has just
    moved the folder. So that of the folder is always synced, and all of them until it has an identity.
    """
    names = [path]
    if not disk.exists(f"{path}/identity"):
        while (parent := _parent_of(names[-1])) not in ("/", "."):
            names.append(parent)
    missing = [name for name in names if not disk.exists(name)]
    disk.make_directory(path)
    for name in names:
        try:
            disk.sync_directory(_parent_of(name))
        except OSError as error:
            if name in missing or error.errno not in _FOREIGN_DIRECTORY_ERRNOS:
                raise


def _parent_of(path: str) -> str:
    return path.rpartition("/")[0] or ("/" if path.startswith("/") else ".")


def _lock(disk: Disk, path: str) -> File:
    try:
        return disk.lock(f"{path}/lock")
    except BlockingIOError as error:
        raise DataDirectoryError(
            f"data folder {path} is in use by another process: every replica needs a folder of its own"
        ) from error


def _load_or_create_identity(disk: Disk, rng: Rng, path: str, name: str, joins: bool) -> Owner:
    """Return the contents of the identity file; write it if the folder is new."""
    file_path = f"{path}/identity"
    try:
        addresses = archive_for_rejoin(disk, path)
    except ValueError as error:
        raise MetadataFileDamaged(path, "giving_up", error) from error
    if not disk.exists(file_path):
        _refuse_data_without_identity(disk, path)
        owner = _create_identity(
            disk, rng, path, name, joins=joins or addresses is not None, join=addresses or ()
        )
        clear_rejoin_marker(disk, path)
        return owner
    clear_rejoin_marker(disk, path)
    try:
        owner = read_owner(disk, path)
    except _UnsupportedFormat as error:
        raise DataDirectoryError(f"data folder {path}: {file_path}: {error}") from error
    except ValueError as error:
        raise MetadataFileDamaged(path, file_path, error) from error
    if owner.name != name:
        raise DataDirectoryError(
            f"data folder {path} belongs to replica {owner.name!r}, not to {name!r}: "
            "correct the name or the folder in the configuration"
        )
    if owner.removed:
        diagnosis = Diagnosis(
            conditions=Condition.EXPECTED_ELSEWHERE if owner.second else Condition.REMOVED,
            name=name,
            path=path,
        )
        raise Excluded(owner.second or diagnosis.advice, diagnosis.conditions)
    if owner.members is None and not owner.join and joins == (owner.id == owner.name):
        if owner.is_fresh:  # it has promised nothing yet: go on as if the folder was still empty
            return _create_identity(disk, rng, path, name, joins=joins)
        begun, now = ("to form a cluster", "--join") if joins else ("with --join", "no --join")
        raise DataDirectoryError(
            f"data folder {path} was made {begun}, and the replica now starts with {now}; "
            "start it as before, or give it an empty folder"
        )
    # If the process was killed between rename and sync, a name is not durable yet. Also, a folder that cannot
    # be written must be refused now, and not at the first entry.
    _store(disk, path, owner)
    return owner


def _create_identity(
    disk: Disk, rng: Rng, path: str, name: str, *, joins: bool, join: tuple[str, ...] = ()
) -> Owner:
    """Draw the identity of a replica that begins with this folder, and store it."""
    owner = _new_owner(rng, name, joins=joins, is_fresh=True, join=join, release=__version__)
    _store(disk, path, owner)
    return owner


def _new_owner(rng: Rng, name: str, *, joins: bool, **optional: Any) -> Owner:
    identity = rng.token(_IDENTITY_BYTES).hex()
    own_id = id_of(name, identity, joins=joins)
    return Owner(
        format=FORMAT_VERSION,
        id=own_id,
        identity=identity,
        members=None,
        name=name,
        removed=False,
        **optional,
    )


def _refuse_data_without_identity(disk: Disk, path: str) -> None:
    if directory := _directory_with_data(disk, path):
        what = f"it is damaged or mixed, as {directory} holds data; bring that file back"
        raise MetadataFileDamaged(path, "no identity file", what)


def _directory_with_data(disk: Disk, path: str) -> str | None:
    """Return the folder with a journal or a snapshot, or None."""
    for directory, suffix in (("journal", ".log"), ("snapshots", ".snap")):
        subdirectory = f"{path}/{directory}"
        if disk.exists(subdirectory) and any(
            name.endswith(suffix) for name in disk.list_directory(subdirectory)
        ):
            return subdirectory
    return None


def _store(disk: Disk, path: str, owner: Owner) -> None:
    write_fields(disk, f"{path}/identity", msgspec.to_builtins(owner))
