"""Directories that hold a local cluster's secret are private, and a temporary one is always new."""

import tempfile
from contextlib import closing
from pathlib import Path

import pytest

from raftcoord.local.cluster_directory import ClusterDirectory, DirectoryError


def test_temporary_cluster_directory_is_private_and_never_adopted(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    """Its name is chosen before it is created, so another user could create it first."""
    monkeypatch.setattr(tempfile, "tempdir", str(tmp_path))
    with closing(ClusterDirectory(None)) as directory:
        directory.create()
        assert directory.path.stat().st_mode & 0o777 == 0o700
        with pytest.raises(DirectoryError, match=r"cannot create the directory .*: File exists"):
            directory.create()
