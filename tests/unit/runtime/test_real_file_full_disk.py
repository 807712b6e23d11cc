"""`RealFile` on a full disk: failed resizes and short writes."""

import contextlib
import errno
import os
from pathlib import Path
from types import SimpleNamespace

import pytest

from raftcoord.runtime.disk import RealDisk, RealFile


def test_file_resize_on_full_disk_restores_original_size(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    pwrite, writes_left = RealFile.pwrite, [3]

    def bounded(file: RealFile, data: bytes, offset: int) -> None:
        if not writes_left[0]:
            raise OSError(errno.ENOSPC, os.strerror(errno.ENOSPC))
        writes_left[0] -= 1
        pwrite(file, data, offset)

    monkeypatch.delattr(os, "posix_fallocate", raising=False)  # some file systems cannot preallocate
    monkeypatch.setattr(RealFile, "pwrite", bounded)
    file = RealDisk().open(str(tmp_path / "reserve"), create=True)
    try:
        file.pwrite(b"x" * 100, 0)
        with pytest.raises(OSError, match="No space left"):
            file.resize(100_000_000)
        assert (file.size(), writes_left) == (100, [0])
    finally:
        file.close()


@pytest.mark.parametrize("is_sparse", [False, True], ids=["no fallocate", "sparse fallocate"])
@pytest.mark.parametrize(("blocks", "free", "fits"), [(9999, 900, False), (9999, 1100, True), (0, 0, True)])
def test_file_resize_writes_nothing_unless_it_fits(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch, is_sparse: bool, blocks: int, free: int, fits: bool
) -> None:
    monkeypatch.delattr(os, "posix_fallocate", raising=False)
    if is_sparse:
        monkeypatch.setattr(RealFile, "_allocate", lambda _, at, size: not os.truncate(path, at + size))
    monkeypatch.setattr(
        os, "fstatvfs", lambda _: SimpleNamespace(f_blocks=blocks, f_bfree=free, f_frsize=1000)
    )
    path = tmp_path / "reserve"
    with contextlib.closing(RealDisk().open(str(path), create=True)) as file:
        with contextlib.nullcontext() if fits else pytest.raises(OSError, match="No space left"):
            file.resize(1_000_000)
        assert file.size() == (1_000_000 if fits else 0)


def test_short_pwrite_is_continued_until_complete(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    pwrite = os.pwrite
    monkeypatch.setattr(os, "pwrite", lambda descriptor, data, offset: pwrite(descriptor, data[:3], offset))
    file = RealFile(str(tmp_path / "file"), os.O_RDWR | os.O_CREAT)
    file.pwrite(b"abcdefgh", 2)
    file.close()
    assert (tmp_path / "file").read_bytes() == b"\0\0abcdefgh"
