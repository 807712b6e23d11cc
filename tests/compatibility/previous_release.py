"""Runs the previous release's own tests against the current package, and lists what differs.

Today's tests change together with the code, so they can miss a change in behavior. The release's tests
cannot. Each failure is run again on the release's own package, to tell a difference from a test that this
machine cannot run. The exit code is 1 if `accepted.toml` lacks a difference.

The CLI's golden file is compared line by line, so that one accepted difference hides no other.
"""

import argparse
import ast
import json
import os
import re
import shlex
import shutil
import subprocess
import sys
import tempfile
from collections import Counter
from pathlib import Path
from typing import Final

from jepsen_tests.releases import PREVIOUS, PUBLISHED, ROOT, is_in_git_history
from tests.compatibility.release_records import ACCEPTED, matches

SUITES: Final = ["tests/chaos", "tests/http_api", "tests/integration", "tests/unit/cli"]
PLUGINS: Final = ["sampling", "expected_leaks"]
GOLDEN_FILE: Final = "tests/integration/snapshots/cli.txt"
# The internal modules and packages of the release that have moved, and their present names.
MOVED: Final = {
    "client.hold": "client.grants.hold",
    "client.holdings": "client.grants.holdings",
    "client.releases": "client.grants.releases",
    "client.batches": "client.values.batches",
    "client.typed_values": "client.values.typed_values",
    "client.follower_reads": "client.reads.follower_reads",
    "client.stale_reads": "client.reads.stale_reads",
    "client.watches": "client.reads.watches",
    "client.call_owner": "client.process.call_owner",
    "client.default_name": "client.process.default_name",
    "client.event_loop": "client.process.event_loop",
    "client.forking": "client.process.forking",
    "client.green": "client.process.green",
    "client.leaks": "client.process.leaks",
    "client.logs": "client.process.logs",
    "client.user_code": "client.process.user_code",
    "objects.client.names_handle": "objects.client.names",
    "objects.client.pipeline_handle": "objects.client.pipeline",
    "objects.client.pipeline_sender_handle": "objects.client.pipeline_sender",
    "objects.client.transaction_handle": "objects.client.transaction",
    "objects.client.watch_handle": "objects.client.watch",
    "objects.lock.announcement_handle": "objects.lock.announcement",
    "objects.lock.read_blocks_handle": "objects.lock.read_blocks",
    "objects.store.holders_handle": "objects.store.holders",
    "objects.variable.cleanup_handle": "objects.variable.cleanup",
    "objects.client.exit_handle": "objects.client.at_exit",
    "objects.variable.cache_handle": "objects.variable.cached_reads",
    "objects.queue.client": "objects.queue.handles",
}
# The changelog's upgrade steps, as replacements in a file of the current package or of the release's tests.
UPGRADE_STEPS: Final[dict[str, tuple[str, str]]] = {
    "tests/integration/test_mistaken_calls.py": (  # annotations are no longer strings
        "inspect.signature(function).parameters.values()",
        'inspect.signature(function, annotation_format=__import__("annotationlib").Format.STRING)'
        ".parameters.values()",
    ),
}


def golden_lines(text: str) -> Counter[tuple[int, str]]:
    """Return what a script sees of each command, by position: its exit code and its standard output."""
    lines = Counter[tuple[int, str]]()
    for position, block in enumerate(re.split(r"^(?=[#!] |(?:tty)?\$ )", text, flags=re.MULTILINE)):
        command, *output = block.strip().split("\n")
        code = output.pop() if output and output[-1].startswith("[exit ") else "[exit 0]"
        piped = [line for line in output if line and command.startswith("$") and not line.startswith("2>")]
        lines.update((position, f"cli.txt::{command} => {line}") for line in [*piped, code])
    return lines


def golden_differences(released: str, current: str) -> set[str]:
    """Return an id for each line of the golden file that has changed or is gone."""
    return {line for _, line in golden_lines(released) - golden_lines(current)}


def failed_tests(tree: Path, package: Path, arguments: list[str]) -> set[str]:
    """Run the tests in `tree` on a copy of `package`. Return the ids of failed tests and unloadable files."""
    shutil.copytree(package, tree / "raftcoord")
    command = [sys.executable, "-m", "pytest", "-q", "--cache-clear", "--continue-on-collection-errors"]
    environment = {**os.environ, "PYTHONPATH": str(tree)}  # for the processes that the tests start
    code = subprocess.run([*command, *arguments], cwd=tree, env=environment).returncode
    shutil.rmtree(tree / "raftcoord")
    cache = tree / ".pytest_cache/v/cache/lastfailed"
    failed = set(json.loads(cache.read_bytes())) if cache.exists() else set()
    if code != (1 if failed else 0):
        sys.exit(f"Nothing was compared, because pytest exited with code {code}. See its output above.")
    return failed


def compare(tree: Path, package: Path, tests: list[str], options: list[str], accepted: list[str]) -> int:
    """Run the tests of the release in `tree` on `package`, print a report, and return the exit code."""
    released = (tree / "raftcoord").rename(tree.with_name("released"))
    for plugin in PLUGINS:
        shutil.copy(ROOT / f"tests/support/{plugin}.py", tree)
        options = [*options, "-p", plugin]
    golden = (tree / GOLDEN_FILE).read_text("utf-8")
    failed = failed_tests(tree, package, [*options, "--rewrite", "--tb=short", *tests])
    changed = golden_differences(golden, (tree / GOLDEN_FILE).read_text("utf-8"))
    unexplained = {test for test in failed if not matches(test, accepted)}
    failing_anyway = set()
    if unexplained:
        print("\nRunning the failed tests on the release's own package:", flush=True)
        failing_anyway = failed_tests(
            tree, released, [*options, "--rewrite", "--tb=no", *sorted(unexplained)]
        )
    unexplained |= {line for line in changed if not matches(line, accepted)}
    differences = unexplained - failing_anyway
    for heading, ids in {
        "Accepted differences": (failed | changed) - unexplained,
        "Not compared, because they also fail on the release's own package": unexplained & failing_anyway,
        "Differences to fix, or to explain in tests/compatibility/accepted.toml": differences,
    }.items():
        print(f"\n{heading}: {len(ids)}", *map(shlex.quote, sorted(ids)), sep="\n  ")
    return 1 if differences else 0


def with_former_names(tree: Path) -> Path:
    """Return a copy of the package in which each module in `MOVED` has its former name again."""
    package: Path = shutil.copytree(ROOT / "raftcoord", tree.with_name("current"))
    for old, new in MOVED.items():
        source, target = (package.joinpath(*name.split(".")) for name in (new, old))
        suffix = "" if source.is_dir() else ".py"
        source.with_suffix(suffix).rename(target.with_suffix(suffix))
    for file in package.rglob("*.py"):
        text = re.sub(r"(?m)^( *from \S+ import) ([\w, ]+)$", one_import_per_line, file.read_text("utf-8"))
        for old, new in MOVED.items():
            text = re.sub(rf"\braftcoord\.{new}\b", f"raftcoord.{old}", text)
            (old_home, _, old_name), (home, _, name) = old.rpartition("."), new.rpartition(".")
            text = re.sub(
                rf"(?m)from raftcoord\.{home} import {name}(?: as (\w+))?$",
                lambda found, home=old_home, old=old_name, new=name: (
                    f"from raftcoord.{home} import {old} as {found[1] or new}"
                ),
                text,
            )
        file.write_text(text, "utf-8")
    return package


def one_import_per_line(found: re.Match[str]) -> str:
    return "\n".join(f"{found[1]} {name}" for name in found[2].split(", "))


def apply_upgrade_steps(tree: Path, package: Path) -> None:
    """Do for the release's tests what the changelog tells users to do. Otherwise many compare nothing."""
    for name, (old, new) in UPGRADE_STEPS.items():
        file = package / name.removeprefix("raftcoord/") if name.startswith("raftcoord/") else tree / name
        source = file.read_text("utf-8")
        assert source.count(old) == 1, name
        file.write_text(source.replace(old, new), "utf-8")


def define_deleted_names(tree: Path, package: Path) -> None:
    """Define in `package` each deleted name that the tests in `tree` import from it.

    Then only the tests that use the name fail, and not every test that shares a file or a harness with them.
    An integer keeps its released value, because tests compute parameters from it. Anything else is useless.
    """
    nodes = (node for file in tree.glob("*tests/**/*.py") for node in ast.walk(ast.parse(file.read_bytes())))
    for node in nodes:
        if isinstance(node, ast.ImportFrom) and node.module and node.module.startswith("raftcoord."):
            path = package.joinpath(*node.module.split(".")[1:])
            module = path / "__init__.py" if path.is_dir() else path.with_suffix(".py")
            module.parent.mkdir(parents=True, exist_ok=True)
            source = module.read_text("utf-8") if module.exists() else ""
            for name in (alias.name for alias in node.names):
                is_submodule = (path / name).is_dir() or (path / f"{name}.py").exists()
                if not is_submodule and not re.search(rf"\b{name}\b", source):
                    released = tree / "raftcoord" / module.relative_to(package)
                    text = released.read_text("utf-8") if released.exists() else ""
                    integer = re.search(rf"^{name}(?:: Final)? = ([\d_]+)(?:  #|$)", text, re.MULTILINE)
                    source += f"\n{name} = {integer[1] if integer else 'object()'}\n"
                    module.write_text(source, "utf-8")


def main() -> int:
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("tests", nargs="*", default=SUITES, help="the release's test paths or test ids")
    parser.add_argument("-k", default="", metavar="EXPRESSION", help="select tests by name, as in pytest")
    parser.add_argument("--jobs", default="logical", help="number of pytest workers; 0 runs serially")
    parser.add_argument("--share", type=float, default=1.0, help="run this share of the tests, such as 0.1")
    parser.add_argument("--seed", default="0", help="chooses the tests for --share")
    arguments, release = parser.parse_args(), PREVIOUS
    if not is_in_git_history(release):
        sys.exit(
            f"The Git history lacks release {release}. Use a full clone, or run `git fetch --unshallow`."
        )
    accepted = [
        test for entry in ACCEPTED.get("test", []) if release in entry["releases"] for test in entry["ids"]
    ]
    options = ["-k", arguments.k, f"--numprocesses={arguments.jobs}", "--dist=loadfile"]
    with tempfile.TemporaryDirectory() as directory:
        tree = Path(directory, release)  # a clone, because some tests read older releases from its history
        subprocess.run(["git", "clone", "--quiet", "--shared", "--no-checkout", ROOT, tree], check=True)
        subprocess.run(["git", "-C", tree, "checkout", "--quiet", "--detach", PUBLISHED[release]], check=True)
        print(f"Running the tests of {release} on the current package:", flush=True)
        sample = [f"--sample-share={arguments.share}", f"--sample-seed={arguments.seed}"]
        package = with_former_names(tree)
        apply_upgrade_steps(tree, package)
        define_deleted_names(tree, package)
        return compare(tree, package, [*sample, *arguments.tests], options, accepted)


if __name__ == "__main__":
    sys.exit(main())
