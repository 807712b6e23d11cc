"""The report of `make test-previous`, on a miniature release."""

import pytest

from tests.compatibility.previous_release import (
    GOLDEN_FILE,
    compare,
    define_deleted_names,
    golden_differences,
)

pytestmark = pytest.mark.slow

FILES = {
    "current/__init__.py": "RESULT = 2",
    "tree/pytest.ini": "",
    "tree/conftest.py": "def pytest_addoption(parser): parser.addoption('--rewrite', action='store_true')",
    f"tree/{GOLDEN_FILE}": "$ get\n1\n",
    "tree/test_golden.py": f"""
import pathlib, raftcoord
def test_matches_golden_file(): pathlib.Path({GOLDEN_FILE!r}).write_text(f"$ get\\n{{raftcoord.RESULT}}")
""",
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
        (tmp_path / name).parent.mkdir(parents=True, exist_ok=True)
        (tmp_path / name).write_text(text)
    return lambda accepted, *options, tests=(): compare(
        tmp_path / "tree", tmp_path / "current", tests, options, accepted
    )


@pytest.mark.parametrize("options", [(), ("-p", "xdist.plugin", "-n1")], ids=["serial", "parallel"])
def test_changed_result_and_failed_import_are_differences(run, capsys, options):
    assert run([], *options) == 1
    report = capsys.readouterr().out
    assert "own package: 1\n  test_calls.py::test_broken\n" in report
    assert report.endswith(
        "accepted.toml: 3\n  'cli.txt::$ get => 1'\n  test_calls.py::test_changed\n  test_import.py\n"
    )


def test_accepted_differences_pass(run):
    assert run(["*::test_changed", "test_import.py", "*get => 1"]) == 0


USES_DELETED_NAMES = """
from raftcoord.kept import KEPT, deleted_function
from raftcoord.deleted import LIMIT, DeletedClass
def test_kept(): assert KEPT + LIMIT == 101
def test_function(): deleted_function()
def test_class(): DeletedClass()
"""


def test_deleted_internal_name_fails_only_the_tests_that_use_it(run, tmp_path, capsys):
    (tmp_path / "tree/tests/test_deleted.py").write_text(USES_DELETED_NAMES)
    (tmp_path / "current/kept.py").write_text("KEPT = 1")
    (tmp_path / "tree/raftcoord/deleted.py").write_text("LIMIT = 100  # items")
    define_deleted_names(tmp_path / "tree", tmp_path / "current")
    assert run(["*::test_function", "*::test_class"], tests=["tests/test_deleted.py"]) == 0
    assert "Accepted differences: 2\n" in capsys.readouterr().out


LEAKING_TESTS = """
import gc, socket, pytest, raftcoord
gc.disable()
{mark}
def test_leak():
    cycle = [socket.socket()]
    cycle.append(cycle)
def test_later(): raftcoord.RESULT == 1 or gc.collect()
"""


@pytest.mark.parametrize(
    ("mark", "code"), [("@pytest.mark.filterwarnings('ignore::ResourceWarning')", 0), ("", 1)]
)
def test_only_an_unexpected_leak_fails_a_later_test(run, tmp_path, mark, code):
    (tmp_path / "tree/test_leak.py").write_text(LEAKING_TESTS.format(mark=mark))
    assert run([], "-Werror", tests=["test_leak.py"]) == code


def test_empty_selection_is_an_error(run):
    with pytest.raises(SystemExit, match="Nothing was compared"):
        run([], "-k", "misspelled", "test_calls.py")


def test_every_sample_has_golden_file_and_imports(run, capsys):
    assert run([], tests=["--sample-share=0"]) == 1
    assert capsys.readouterr().out.endswith("toml: 2\n  'cli.txt::$ get => 1'\n  test_import.py\n")


@pytest.mark.parametrize(
    ("old", "new", "differences"),
    [
        ("value", "value  more", {"cli.txt::$ get => value"}),
        ("value", "value\n[exit 1]", {"cli.txt::$ get => [exit 0]"}),
        ("[exit 1]", "", {"cli.txt::tty$ ls => [exit 1]"}),
        ("warning", "reworded", set()),
        ("table", "reworded", set()),
    ],
)
def test_golden_file_pins_piped_output_and_exit_codes(old, new, differences):
    golden = "$ get\n2> warning\nvalue\n\n# Title\ntty$ ls\ntable\n[exit 1]\n"
    assert golden_differences(golden, golden.replace(old, new)) == differences
