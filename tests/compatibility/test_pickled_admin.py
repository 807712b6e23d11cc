"""An `Admin` that an earlier release sent to a Dask worker still works there."""

import subprocess
import sys

import cloudpickle
import pytest

from jepsen_tests.releases import is_in_git_history, unpack

pytestmark = pytest.mark.slow

SEND = """
import cloudpickle, raftcoord, sys
assert raftcoord.__version__ == sys.argv[2]
cloudpickle.dump(raftcoord.Admin(sys.argv[1]), sys.stdout.buffer)
"""


@pytest.mark.parametrize("release", ["0.13.0", "0.16.0"])
def test_admin_pickled_by_an_earlier_release_reaches_the_cluster(release, raftcoord_cluster, tmp_path):
    if not is_in_git_history(release):
        pytest.skip(f"the Git history lacks release {release}")
    command = [sys.executable, "-c", SEND, raftcoord_cluster.address, release]
    admin = cloudpickle.loads(subprocess.check_output(command, cwd=unpack(release, tmp_path)))
    assert any(isinstance(status, dict) for status in admin.statuses(30).values())
