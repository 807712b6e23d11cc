"""`RealFile` on a full disk: failed resizes and short writes."""

from __future__ import annotations

import errno
import os
from pathlib import Path

import pytest

from raftcoord.runtime.disk import RealDisk, RealFile


def test_a_file_that_cannot_grow_is_as_large_as_before(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    pwrite, room = RealFile.pwrite, [3]

    def bounded(file: RealFile, data: bytes, offset: int) -> None:
        if not room[0]:
            raise OSError(errno.ENOSPC, os.strerror(errno.ENOSPC))
        room[0] -= 1
        pwrite(file, data, offset)

    monkeypatch.delattr(os, "posix_fallocate")  # some file systems cannot preallocate
    monkeypatch.setattr(RealFile, "pwrite", bounded)
    file = RealDisk().open(str(tmp_path / "reserve"), create=True)
    try:
        file.pwrite(b"x" * 100, 0)
        with pytest.raises(OSError, match="No space left"):
            file.resize(100_000_000)
        assert (file.size(), room) == (100, [0])
    finally:
        file.close()


def test_a_write_that_the_system_cuts_short_goes_on_where_it_ended(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    pwrite = os.pwrite
    monkeypatch.setattr(os, "pwrite", lambda descriptor, data, offset: pwrite(descriptor, data[:3], offset))
    file = RealFile(str(tmp_path / "file"), os.O_RDWR | os.O_CREAT)
    file.pwrite(b"abcdefgh", 2)
    file.close()
    assert (tmp_path / "file").read_bytes() == b"\0\0abcdefgh"
