"""Unmodified libraries on remote workers; see `remote_libraries.py`."""

import subprocess
import sys
from importlib.util import find_spec
from pathlib import Path

import pytest

pytestmark = pytest.mark.slow


def test_libraries_write_exact_output_through_leader_and_holder_kills(tmp_path):
    if not (find_spec("xarray") and find_spec("h5netcdf")):
        pytest.skip("needs h5py, which `make test-slow` builds if there are micromamba and a C compiler")
    command = [sys.executable, "-m", "tests.dask.remote_libraries", tmp_path]
    run = subprocess.run(command, cwd=Path(__file__).parents[2], capture_output=True, text=True, check=False)
    if run.stderr.endswith("needs network namespaces\n"):
        pytest.skip("needs network namespaces")
    assert run.returncode == 0, run.stderr[-10_000:]
