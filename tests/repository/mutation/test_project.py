"""No code is left out of mutation testing silently."""

import subprocess
from dataclasses import replace
from pathlib import Path

import pytest

from mutation.__main__ import parse, select, select_tests
from mutation.functions import functions_in
from mutation.project import GENERATED, RAFTCOORD, UNLISTED, Project

FUNCTIONS = "LIMIT = 1\n\n\ndef first():\n    return 1\n\n\ndef second():\n    return 2\n"


def unlisted(project: Project) -> list[str]:
    return [file for file in project.modules() if project.why_left_out(file) == UNLISTED]


def test_every_module_is_mutated_or_excluded_with_reason() -> None:
    assert not unlisted(RAFTCOORD), "add these to `places` or `excluded` in tools/mutation/project.py"
    assert all(RAFTCOORD.excluded.values())


def test_package_missing_from_mutation_project_is_detected() -> None:
    places = {place: tests for place, tests in RAFTCOORD.places.items() if place != "raftcoord/backup"}
    assert unlisted(replace(RAFTCOORD, places=places)) == RAFTCOORD.glob("raftcoord/backup/*.py") != []


def test_mutation_project_names_only_existing_paths() -> None:
    process_tests = [pattern for patterns in RAFTCOORD.places.values() for pattern in patterns]
    patterns = [*RAFTCOORD.places, *RAFTCOORD.excluded, *RAFTCOORD.tests, *process_tests]
    assert [pattern for pattern in patterns if not RAFTCOORD.glob(pattern)] == []
    for model in RAFTCOORD.models:
        file, _, name = model.partition("::")
        assert f"def {name}(" in (RAFTCOORD.root / file).read_text(encoding="utf-8")


def test_mutation_leaves_out_generated_modules_but_not_similar_names() -> None:
    assert RAFTCOORD.why_left_out("raftcoord/objects/queue/handles/sync.py") == "generated"
    assert RAFTCOORD.why_left_out("raftcoord/objects/queue/handles/sync_base.py") is None
    assert RAFTCOORD.why_left_out("raftcoord/storage/journal/synced_mark.py") is None


def test_mutation_collects_process_tests_only_for_mutated_packages() -> None:
    broker, broker_tests = "raftcoord/dramatiq/backends.py", ["tests/integration/test_dramatiq_broker.py"]
    assert select_tests(RAFTCOORD, ["raftcoord/machine/machine.py"], None) == (list(RAFTCOORD.tests), [])
    assert select_tests(RAFTCOORD, [broker], None) == (list(RAFTCOORD.tests), broker_tests)
    assert select_tests(RAFTCOORD, [broker], ["./tests/unit/client/"]) == (["tests/unit/client"], [])
    assert select_tests(RAFTCOORD, [broker], ["tests/integration"]) == ([], broker_tests)
    with pytest.raises(SystemExit, match="--tests tests/dask"):
        select_tests(RAFTCOORD, [broker], ["tests/dask"])


def test_changed_option_selects_changed_functions_and_names_files_left_out(
    tmp_path: Path, capsys: pytest.CaptureFixture[str]
) -> None:
    def write(file: str, text: str) -> None:
        (tmp_path / "app" / file).parent.mkdir(parents=True, exist_ok=True)
        (tmp_path / "app" / file).write_text(text)

    def git(*arguments: str) -> str:
        return subprocess.run(
            ["git", *arguments], cwd=tmp_path, check=True, capture_output=True, text=True
        ).stdout

    edited = ("core/edited.py", "core/risky.py", "core/page.js", "core_extra/other.py")
    for file in (*edited, "core/constant.py", "core/deleted.py", "core/same.py"):
        write(file, FUNCTIONS)
    git("init")
    git("add", ".")
    tree = git("write-tree").strip()
    for file in edited:
        write(file, FUNCTIONS.replace("return 2", "return 3"))
    write("core/constant.py", FUNCTIONS.replace("LIMIT = 1", "LIMIT = 2"))
    write("core/generated.py", f"{GENERATED.decode()}\n{FUNCTIONS}")
    write("core/untracked.py", FUNCTIONS)
    (tmp_path / "app/core/deleted.py").unlink()

    project = Project(tmp_path, "app", {"app/core": ()}, (), range(0), Path(), {"app/core/risky.py": "risky"})
    functions = functions_in(tmp_path, project.mutated_modules())
    assert [each.key for each in select(project, functions, parse(["--changed", tree]))] == [
        "app/core/edited.py:second",
        "app/core/untracked.py:first",
        "app/core/untracked.py:second",
    ]
    assert capsys.readouterr().out.splitlines() == [
        "changed but not mutated: app/core/constant.py (no function changed)",
        "changed but not mutated: app/core/generated.py (generated)",
        "changed but not mutated: app/core/page.js (not Python)",
        "changed but not mutated: app/core/risky.py (risky)",
        f"changed but not mutated: app/core_extra/other.py ({UNLISTED})",
    ]
