"""What a short command does before it connects. Imports take most of its CPU time."""

import json
import os
import subprocess
import sys
from typing import Any

import pytest

from raftcoord.cli.exits import Exit

# Runs a command, and describes the process when the command has finished.
PROBE = """
import gc, json, sys
from raftcoord.cli import main

gc.collect()  # so that no collection is due before `main` starts
collected_at = []
gc.callbacks.append(lambda phase, info: collected_at.append(list(sys.modules)))
try:
    main()
except SystemExit as exit:
    early = [modules for modules in collected_at if "raftcoord.cli.commands.variable" not in modules]
    report = {"modules": list(sys.modules), "early_gc": len(early), "has_gc": gc.isenabled()}
    print(json.dumps({"code": exit.code, **report}))
"""
UNUSED = {"raftcoord.aio", "raftcoord.admin", "raftcoord.local.local_cluster", "raftcoord.server"}
UNUSED |= {"cryptography", "rich", "zoneinfo"}


@pytest.fixture(scope="module")
def variable_get(tmp_path_factory: pytest.TempPathFactory) -> Any:
    """Run `raftcoord variable get` where it finds no cluster, and return the report of `PROBE`."""
    environment = {name: value for name, value in os.environ.items() if not name.startswith("RAFTCOORD_")}
    environment["TMPDIR"] = str(tmp_path_factory.mktemp("cli"))
    command = [sys.executable, "-c", PROBE, "variable", "get", "answer"]
    report = json.loads(subprocess.check_output(command, env=environment))
    assert report["code"] == Exit.UNREACHABLE  # so the command has looked for a local cluster
    return report


def children(package: str, modules: list[str]) -> set[str]:
    return {name.rpartition(".")[2] for name in modules if name.rpartition(".")[0] == package}


def test_variable_get_imports_no_other_command_or_primitive(variable_get: Any) -> None:
    modules = variable_get["modules"]
    assert children("raftcoord.cli.commands", modules) == {"variable"}
    assert children("raftcoord.objects", modules) == {"client", "variable"}
    assert not UNUSED.intersection(modules)


def test_garbage_collector_pauses_for_imports_and_resumes_for_the_command(variable_get: Any) -> None:
    assert variable_get["early_gc"] == 0
    assert variable_get["has_gc"]
