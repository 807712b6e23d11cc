"""Runs the previous release's own tests against the current package, and lists what differs.

Today's tests change together with the code, so they can miss a change in behavior. The release's tests
cannot. Each failure is run again on the release's own package, to tell a difference from a test that this
machine cannot run. The exit code is 1 if `accepted.toml` lacks a difference.
"""

from __future__ import annotations

import argparse
import json
import os
import shlex
import shutil
import subprocess
import sys
import tempfile
from pathlib import Path
from typing import Final

from jepsen_tests.releases import PUBLISHED, ROOT, is_in_git_history
from tests.compatibility.release_records import ACCEPTED, matches

SUITES: Final = ["tests/chaos", "tests/http_api", "tests/integration", "tests/unit/cli"]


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
    failed = failed_tests(tree, package, [*options, "--tb=short", *tests])
    unexplained = {test for test in failed if not matches(test, accepted)}
    failing_anyway = set()
    if unexplained:
        print("\nRunning the failed tests on the release's own package:", flush=True)
        failing_anyway = failed_tests(tree, released, [*options, "--tb=no", *sorted(unexplained)])
    differences = unexplained - failing_anyway
    for heading, ids in {
        "Accepted differences": failed - unexplained,
        "Not compared, because they also fail on the release's own package": unexplained & failing_anyway,
        "Differences to fix, or to explain in tests/compatibility/accepted.toml": differences,
    }.items():
        print(f"\n{heading}: {len(ids)}", *map(shlex.quote, sorted(ids)), sep="\n  ")
    return 1 if differences else 0


def main() -> int:
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("tests", nargs="*", default=SUITES, help="the release's test paths or test ids")
    parser.add_argument("-k", default="", metavar="EXPRESSION", help="select tests by name, as in pytest")
    parser.add_argument("--jobs", default="logical", help="number of pytest workers; 0 runs serially")
    arguments, release = parser.parse_args(), list(PUBLISHED)[-1]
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
        return compare(tree, ROOT / "raftcoord", arguments.tests, options, accepted)


if __name__ == "__main__":
    sys.exit(main())
