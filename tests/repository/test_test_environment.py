"""The suite ignores the user's environment, and CI's strict mode fails on skips and deprecations."""

import gc
import os
import re
import runpy
import shutil
import subprocess
import sys
from pathlib import Path

import pytest

from tests.support import neutral_environment

ROOT = Path(__file__).parents[2]
CONFTEST = """
from tests.support.neutral_environment import neutralize_environment as pytest_configure
pytest_plugins = ["tests.support.strict_run"]
"""
FILES = {
    "test_module.py": "import pytest\npytest.importorskip('not_installed')",
    "test_functions.py": """
import os, resource, tempfile, warnings, pytest

@pytest.mark.skipif(True, reason="needs nft")
def test_marked(): ...
def test_called(): pytest.skip("needs go")
def test_deprecated(): warnings.warn("another library's change", DeprecationWarning)
@pytest.mark.parametrize("subject", [])
def test_found_no_subjects(subject): ...
def test_allowed(): pytest.skip("needs Porcupine")
@pytest.mark.xfail
def test_expected_failure(): assert False

def test_environment():
    assert not {"RAFTCOORD_ADDRESS", "http_proxy", "HTTPS_PROXY"} & set(os.environ)
    assert os.environ["TMPDIR"] == tempfile.gettempdir() != os.getcwd()
    assert resource.getrlimit(resource.RLIMIT_NOFILE)[0] > 256
""",
}


@pytest.mark.parametrize(
    ("strict", "outcome"),
    [
        ("", "2 passed, 5 skipped, 1 xfailed, 1 warning"),
        ("1", "2 failed, 1 passed, 1 skipped, 1 xfailed, 3 errors"),
    ],
)
def test_only_strict_run_fails_on_skips_and_deprecations(tmp_path: Path, strict: str, outcome: str) -> None:
    for name, source in {**FILES, "conftest.py": CONFTEST}.items():
        (tmp_path / name).write_text(source, "utf-8")
    shutil.copy(ROOT / "pyproject.toml", tmp_path)
    environment = {
        **{name: value for name, value in os.environ.items() if name != neutral_environment.DONE},
        **dict.fromkeys(("RAFTCOORD_ADDRESS", "http_proxy", "HTTPS_PROXY"), "unused.invalid:1"),
        "PYTEST_DISABLE_PLUGIN_AUTOLOAD": "1",
        "PYTHONPATH": str(ROOT),
        "RAFTCOORD_TEST_STRICT": strict,
        "TMPDIR": str(tmp_path.resolve()),
    }
    script = 'ulimit -Sn 256 && exec "$0" -m pytest --quiet --continue-on-collection-errors .'
    done = subprocess.run(
        ["sh", "-c", script, sys.executable], cwd=tmp_path, env=environment, capture_output=True, text=True
    )
    assert done.stdout.splitlines()[-1].startswith(f"{outcome} in "), done.stdout + done.stderr


@pytest.mark.parametrize("strict", ["", "1"])
def test_child_process_fails_on_deprecations_only_in_strict_run(
    strict: str, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setenv("RAFTCOORD_TEST_STRICT", strict)
    options = runpy.run_path(str(ROOT / "tests/support/strict_run.py"))["WARNING_OPTIONS"]
    for category in ("DeprecationWarning", "PendingDeprecationWarning", "FutureWarning", "ResourceWarning"):
        source = f"import warnings; warnings.warn('a library changed', {category})"
        done = subprocess.run([sys.executable, *options, "-c", source], capture_output=True, text=True)
        is_error = bool(strict) or category == "ResourceWarning"
        assert (done.returncode, "Warning" in done.stderr) == (int(is_error), is_error), category


def test_no_full_garbage_collection_pauses_a_test() -> None:
    before = gc.get_stats()[2]["collections"]
    long_lived = [[] for _ in range(1_000_000)]
    assert gc.get_stats()[2]["collections"] == before, f"{len(long_lived)} new objects started one"


def test_workflow_runs_every_stage() -> None:
    stages = re.search(r"^STAGES=\((.*)\)$", (ROOT / ".ci/run").read_text("utf-8"), re.MULTILINE)[1].split()
    assert f"stage: [{', '.join(stages)}]" in (ROOT / ".github/workflows/ci.yml").read_text("utf-8")
