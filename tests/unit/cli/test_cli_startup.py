"""What a short command loads. Imports take most of its CPU time."""

import inspect
import json
import os
import re
import subprocess
import sys
from collections.abc import Iterator
from pathlib import Path
from typing import Any

import click
import pytest

from raftcoord import Client, LocalCluster, Variable
from raftcoord.cli import _may_import_lazily
from raftcoord.cli.app import cli
from raftcoord.cli.exits import Exit, report_error
from raftcoord.protocol.sanitize import CONTROL_CHARS
from tests.support.scripts import run_cli_with_ctrl_c_at_import
from tests.support.server_harness import free_address

# Runs a command, and describes the process when the command has finished.
PROBE = """
import gc, json, re, sys
from raftcoord.cli import main

gc.collect()  # so that no collection is due before `main` starts
usual, collected_at = gc.get_threshold(), []
gc.callbacks.append(lambda phase, info: collected_at.append(list(sys.modules)))
try:
    main()
except SystemExit as exit:
    report = {"code": exit.code, "modules": list(sys.modules), "imports": sys.get_lazy_imports()}
    report["dataclasses"] = [
        name
        for module in report["modules"]
        if module.startswith("raftcoord")
        for name, value in vars(sys.modules[module]).items()
        if isinstance(value, type) and value.__module__ == module and hasattr(value, "__dataclass_fields__")
    ]
    report["collections"] = [any(".cli.commands." in name for name in names) for names in collected_at]
    survivors = [[] for _ in range(200_000)]
    print(json.dumps({**report, "has_usual_gc": gc.isenabled() and gc.get_threshold() == usual}))
"""
UNUSED = {"raftcoord.aio", "raftcoord.admin", "raftcoord.local.local_cluster", "raftcoord.server"}
UNUSED |= {"cryptography", "rich", "zoneinfo", "pickle", "encodings.idna", "click.termui", "msgspec.inspect"}
OWN_MODULES_MAX = 135  # eager imports load about 160
STARTS_PROCESSES = re.compile(r"guarded_command|subprocess|local_cluster|os\.fork|os\.exec|import_module")


def probe(directory: Path, *arguments: str) -> Any:
    environment = {name: value for name, value in os.environ.items() if not name.startswith("RAFTCOORD_")}
    environment["TMPDIR"] = str(directory)
    output = subprocess.check_output([sys.executable, "-c", PROBE, *arguments], env=environment)
    return json.loads(output.splitlines()[-1])


@pytest.fixture(scope="module")
def variable_get(tmp_path_factory: pytest.TempPathFactory) -> Any:
    """Run `raftcoord variable get`, and return the report of `PROBE`."""
    with LocalCluster(1) as cluster, Client(cluster.address, set_as_default=False) as client:
        Variable("answer", client=client).set(42)
        directory = tmp_path_factory.mktemp("cli")
        report = probe(directory, "--address", cluster.address, "variable", "get", "answer")
    assert report["code"] == Exit.OK
    return report


def children(package: str, modules: list[str]) -> set[str]:
    return {name.rpartition(".")[2] for name in modules if name.rpartition(".")[0] == package}


def commands(group: click.Group) -> Iterator[tuple[list[str], click.Command]]:
    for name, command in group.commands.items():
        if isinstance(command, click.Group):
            yield from (([name, *path], each) for path, each in commands(command))
        else:
            yield [name], command


def test_variable_get_imports_no_other_command_or_primitive(variable_get: Any) -> None:
    modules = variable_get["modules"]
    assert children("raftcoord.cli.commands", modules) == {"variable"}
    assert children("raftcoord.objects", modules) == {"client", "variable"}
    assert not UNUSED.intersection(modules)
    assert sum(name.startswith("raftcoord") for name in modules) <= OWN_MODULES_MAX


def test_variable_get_defines_only_one_dataclass(variable_get: Any) -> None:
    assert variable_get["dataclasses"] == ["Endpoint"]  # a Struct cannot omit fields from comparisons


def test_looking_for_a_local_cluster_imports_no_server(tmp_path: Path) -> None:
    report = probe(tmp_path, "variable", "get", "answer")
    assert report["code"] == Exit.UNREACHABLE
    assert not UNUSED.intersection(report["modules"])


def test_help_loads_every_command_but_no_client(tmp_path: Path) -> None:
    report = probe(tmp_path, "--help")
    assert report["code"] == Exit.OK
    assert not {"raftcoord.client.core", "rich", "cryptography"}.intersection(report["modules"])


def test_short_command_ends_before_the_first_garbage_collection(variable_get: Any) -> None:
    assert variable_get["collections"] == []
    assert variable_get["has_usual_gc"]  # after the first collection


def test_command_that_forks_imports_eagerly_with_the_garbage_collector_paused(
    tmp_path: Path,
) -> None:
    report = probe(tmp_path, "lock", "--help")
    assert report["imports"] == "normal"
    assert all(report["collections"])
    assert report["has_usual_gc"]


@pytest.mark.parametrize(
    ("line", "is_lazy"),
    [
        ("variable get lock", True),
        ("--namespace lock --address=a:1 queue put jobs 1", True),
        ("-h", True),
        ("queue claim jobs -- true", False),
        ("--namespace variable lock a -- true", False),
        ("--namespace --help lock a -- true", False),
        ("-- lock variable true", False),
        ("lock a -- ls --help", False),
        ("", False),  # shell completion
    ],
)
def test_only_the_command_decides_whether_imports_are_lazy(line: str, is_lazy: bool) -> None:
    assert _may_import_lazily(line.split()) == is_lazy


def test_root_options_have_a_value_or_end_the_command() -> None:
    """`_may_import_lazily` relies on this to find the command."""
    options = [each for each in cli.params if isinstance(each, click.Option) and not each.is_eager]
    assert len(options) == len(cli.params) - 1  # --version
    assert all(not each.is_flag and each.nargs == 1 for each in options)
    assert all(name.startswith("--") for each in options for name in each.opts)


def test_no_command_that_starts_a_process_imports_lazily() -> None:
    starting = [
        path
        for path, command in commands(cli)
        if STARTS_PROCESSES.search(inspect.getsource(sys.modules[command.callback.__module__]))
    ]
    assert all(path in starting for path in (["lock"], ["queue", "claim"], ["up"]))
    assert not list(filter(_may_import_lazily, starting))


def test_printable_text_needs_no_escaping() -> None:
    """`escape_controls` relies on this to leave its pattern uncompiled."""
    controls = CONTROL_CHARS.findall("".join(map(chr, range(sys.maxunicode + 1))))
    assert "\x1b" in controls
    assert not any(map(str.isprintable, controls))


def test_ctrl_c_during_nested_lazy_imports_prints_nothing(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch, capsys: pytest.CaptureFixture[str]
) -> None:
    (tmp_path / "interrupted_import.py").write_text("lazy from inner_import import name\nname")
    (tmp_path / "inner_import.py").write_text("raise KeyboardInterrupt")
    monkeypatch.syspath_prepend(tmp_path)
    with pytest.raises(KeyboardInterrupt) as caught:
        exec("lazy from interrupted_import import name\nname", {"__name__": "command"})
    assert report_error(caught.value) == Exit.INTERRUPTED
    assert capsys.readouterr().err == ""


# The first import precedes the command. The second lies between creating a coroutine and starting it.
@pytest.mark.parametrize("module", ["raftcoord.cli.options", "raftcoord.sync.loop_thread"])
def test_ctrl_c_during_startup_prints_no_traceback_or_warning(module: str) -> None:
    result = run_cli_with_ctrl_c_at_import(module, "--address", free_address(), "ls")
    assert (result.returncode, result.stderr.strip()) == (Exit.INTERRUPTED, "")
