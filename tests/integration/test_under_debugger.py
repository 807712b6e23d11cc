"""Under VS Code's debugger, raftcoord's own processes start undebugged, and the user's stay debugged."""

import pytest

from tests.support.debugger import run_under_debugger

pytestmark = pytest.mark.slow

APPLICATION = """
import subprocess, sys
import raftcoord

with raftcoord.Client():
    print("count", raftcoord.Variable("count").add())
with subprocess.Popen([sys.executable, "-c", "pass"]) as child:
    print("child", child.pid)
"""
TESTS = """
import pytest
from raftcoord import Variable

def test_cluster(raftcoord_client):
    assert Variable("count").add() == 1

@pytest.mark.raftcoord_seeds(1)
def test_chaos(raftcoord_chaos):
    raftcoord_chaos.run(lambda: Variable("count").add(), kinds=["leader_crash"])
    assert Variable("count").get() == 1
"""


def test_private_cluster_starts_under_the_debugger(tmp_path):
    (tmp_path / "app.py").write_text(APPLICATION)
    done = run_under_debugger("app.py", cwd=tmp_path, TMPDIR=str(tmp_path))
    assert done.code == 0, done.output
    assert "count 1" in done.output
    [child] = done.children
    assert f"child {child}" in done.output


def test_pytest_fixtures_work_under_the_debugger(tmp_path):
    (tmp_path / "test_app.py").write_text(TESTS)
    pytest_command = "-m", "pytest", "-p", "raftcoord.testing.pytest_plugin"
    done = run_under_debugger(*pytest_command, cwd=tmp_path, PYTEST_DISABLE_PLUGIN_AUTOLOAD="1")
    assert (done.code, done.children) == (0, []), done.output
    assert "2 passed" in done.output
