"""The report of `make test-previous`, on a miniature release."""

import pytest

from tests.compatibility.previous_release import compare

pytestmark = pytest.mark.slow

FILES = {
    "current/__init__.py": "RESULT = 2",
    "tree/pytest.ini": "",
    "tree/raftcoord/__init__.py": "RESULT = HELPER = 1",
    "tree/test_import.py": "from raftcoord import HELPER\ndef test_helper(): pass",
    "tree/test_calls.py": """
from raftcoord import RESULT
def test_same(): assert RESULT
def test_changed(): assert RESULT == 1
def test_broken(): assert not RESULT
""",
}


@pytest.fixture
def run(tmp_path, monkeypatch):
    monkeypatch.setenv("PYTEST_DISABLE_PLUGIN_AUTOLOAD", "1")
    for name, text in FILES.items():
        (tmp_path / name).parent.mkdir(exist_ok=True)
        (tmp_path / name).write_text(text)
    return lambda accepted, *options: compare(tmp_path / "tree", tmp_path / "current", [], options, accepted)


@pytest.mark.parametrize("options", [(), ("-p", "xdist.plugin", "-n1")], ids=["serial", "parallel"])
def test_changed_result_and_failed_import_are_differences(run, capsys, options):
    assert run([], *options) == 1
    report = capsys.readouterr().out
    assert "own package: 1\n  test_calls.py::test_broken\n" in report
    assert report.endswith("accepted.toml: 2\n  test_calls.py::test_changed\n  test_import.py\n")


def test_accepted_differences_pass(run):
    assert run(["*::test_changed", "test_import.py"]) == 0


def test_empty_selection_is_an_error(run):
    with pytest.raises(SystemExit, match="Nothing was compared"):
        run([], "-k", "misspelled", "test_calls.py")
