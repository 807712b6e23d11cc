"""`raftcoord up --port 0` picks a free port."""

import pytest

from tests.integration.processes import started

pytestmark = pytest.mark.slow


def test_port_0_is_an_unprivileged_port_even_for_root(tmp_path):
    with started("up", "--replicas=1", "--port=0", TMPDIR=str(tmp_path)) as up:
        assert up.stdout.readline().startswith("1 replica is up")
        assert int(up.stdout.readline().rpartition(":")[2]) >= 1024
