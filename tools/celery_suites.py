"""Runs the Celery and kombu integration suites against Redis and raftcoord, and compares the results.

    make celery-suites CELERY=../celery KOMBU=../kombu

CELERY and KOMBU are clones of those projects, checked out at the tags of the installed releases. The clones
are not modified. `redis-server` is required for both runs, because Celery's test tasks record their progress
in Redis.

The run fails if a test passes only on Redis and is not listed in `REASONS`. pytest also loads this file as a
plugin.
"""

import argparse
import contextlib
import os
import subprocess
import sys
import tempfile
from collections import Counter
from pathlib import Path
from typing import Any, Final
from xml.etree import ElementTree

import pytest

ROOT: Final = Path(__file__).resolve().parents[1]
# These files test a specific other backend or broker, regardless of the configured one.
OF_OTHERS: Final = ("backend", "cache_backend", "database_backend", "redis_backend", "connection_recovery")
# These tests hard-code the address of a server that this script does not start.
ELSEWHERE: Final = (
    "test_run_worker or test_request_backend_down or test_report_with_multiserver_result_backend"
)
_ONE_DRAIN: Final = "It expects one `drain_events` call to deliver three messages, which only py-amqp does."
_IN_REDIS: Final = "It inspects the keys, channels or connections of the Redis server."
_OF_OTHER_TESTS: Final = "It depends on the log level or flags that other tests leave behind in the process."
REASONS: Final = {
    "test_trace_log_arguments::test_task_success": _OF_OTHER_TESTS,
    "test_trace_log_arguments::test_task_failed": _OF_OTHER_TESTS,
    "test_worker::test_pidbox_reset_after_repeated_control_errors": _OF_OTHER_TESTS,
    "test_chain::test_chord_header_id_duplicated_on_rabbitmq_msg_duplication": (
        "It publishes a property that is not JSON-serializable. Celery expects it to fail on Redis too."
    ),
    "test_task_replacement::test_replaced_task_nesting_level_0": (
        "It clears its flag after `delay` returns, so it fails if the worker receives the task before that."
    ),
    "test_chord::test_error_propagates_from_chord": "Celery expects it to fail on Redis too (#6437).",
    "test_backend_leak_in_fixture_teardown::test_fixture_teardown_releases_backend_connections": _IN_REDIS,
    "test_chord::test_chord_on_error": _IN_REDIS,
    "test_task_redis_result_backend::test_asyncresult_forget_cancels_subscription": _IN_REDIS,
    "test_task_redis_result_backend::test_asyncresult_get_cancels_subscription": _IN_REDIS,
    "test_BasePriority::test_publish_consume": _ONE_DRAIN,
    "test_BasePriority::test_publish_requeue_consume": _ONE_DRAIN,
}

# kombu provides base test classes, which each transport subclasses.
_KOMBU_TESTS: Final = """
import os, uuid, kombu, pytest
from t.integration import common

URL = os.environ["TEST_BROKER"]
IS_REDIS = URL.startswith("redis")

@pytest.fixture
def connection():
    if IS_REDIS:
        return kombu.Connection(URL, transport_options={"global_keyprefix": uuid.uuid4().hex})
    return kombu.Connection(f"{URL}-{uuid.uuid4().hex}")

@pytest.fixture
def invalid_connection():
    return kombu.Connection(os.environ["TEST_NOBODY"], connect_timeout=0.5)

for name, tests in vars(common).items():
    if name.startswith("Bas") and name != "BaseFailover":  # that one is for several URLs of RabbitMQ
        order = {"PRIORITY_ORDER": "desc" if IS_REDIS else "asc"}
        globals()[f"test_{name}"] = type(f"test_{name}", (tests,), order)
"""


class _LikeRedis(str):
    """A URL that passes Celery's Redis check. Celery skips most chord tests with any other backend."""

    __slots__ = ()

    def startswith(self, prefix: Any, *bounds: Any) -> bool:
        return "redis".startswith(prefix) or super().startswith(prefix, *bounds)


@pytest.hookimpl
def pytest_collection_finish() -> None:
    conftest: Any = sys.modules.get("t.integration.conftest")
    if conftest is not None and hasattr(conftest, "TEST_BACKEND"):
        conftest.TEST_BACKEND = _LikeRedis(conftest.TEST_BACKEND)


def outcomes(report: Path) -> dict[str, str]:
    """Map each test in a JUnit report to "passed", "failed" or "skipped". For reruns, the last one counts."""
    found = {}
    for case in ElementTree.parse(report).iter("testcase"):
        tags = {child.tag for child in case}
        name = f"{case.get('classname', '').rpartition('.')[2]}::{case.get('name')}"
        found[name] = (
            "failed" if tags & {"failure", "error"} else "skipped" if "skipped" in tags else "passed"
        )
    return found


def run(suite: str, clone: Path, report: Path, environment: dict[str, str], selection: list[str]) -> None:
    """Run the tests in `clone` against the installed package."""
    with tempfile.TemporaryDirectory() as name:
        folder = Path(name)
        (folder / "t").symlink_to(clone.resolve() / "t")
        (folder / "sitecustomize.py").write_text(
            "import raftcoord.celery\n"
        )  # registers the transport in worker subprocesses too
        (folder / "pytest.ini").write_text("[pytest]\npython_classes = test_*\n")
        (folder / "test_kombu.py").write_text(_KOMBU_TESTS)
        tests = ["t/integration", *(f"--ignore=t/integration/test_{other}.py" for other in OF_OTHERS)]
        command = [
            sys.executable,
            "-m",
            "pytest",
            "-q",
            "-p",
            "celery_suites",
            "--disable-warnings",
            "--tb=short",
        ]
        command += ["-p", "celery.contrib.pytest"]
        command += [f"--junitxml={report}", *(tests if suite == "celery" else ["test_kombu.py"]), *selection]
        paths = {
            "PYTHONPATH": os.pathsep.join((name, str(ROOT / "tools"))),
            "PATH": os.pathsep.join((str(Path(sys.executable).parent), os.environ["PATH"])),  # for `celery`
        }
        subprocess.run(command, cwd=folder, env={**os.environ, **environment, **paths}, check=False)


def run_on(system: str, suite: str, clone: Path, report: Path, selection: list[str]) -> None:
    """Start the servers and run a suite against `system`, which is "redis" or "raftcoord"."""
    sys.path.insert(0, str(ROOT))
    from benchmarks.tasks.brokers import raftcoord_broker, redis_broker
    from raftcoord.local.ports import ReservedPort

    with tempfile.TemporaryDirectory() as name, contextlib.ExitStack() as stack:
        redis = stack.enter_context(redis_broker(Path(name)))
        broker = redis if system == "redis" else stack.enter_context(raftcoord_broker(Path(name)))
        nobody = stack.enter_context(contextlib.closing(ReservedPort()))
        host, _, port = redis.address.partition(":")
        environment = {"TEST_BROKER": broker.url, "TEST_BACKEND": broker.url, "REDIS_HOST": host}
        environment |= {"REDIS_PORT": port, "TEST_NOBODY": f"{system}://{nobody.address}"}
        run(suite, clone, report, environment, selection)


def compare(suite: str, on_redis: dict[str, str], on_raftcoord: dict[str, str]) -> bool:
    """Print the differences; return whether every test that passes only on Redis has a known reason."""
    for system, found in (("Redis", on_redis), ("raftcoord", on_raftcoord)):
        print(
            f"{suite} on {system}:", ", ".join(f"{n} {what}" for what, n in Counter(found.values()).items())
        )
    if not (on_redis and on_raftcoord):
        return False
    is_explained = True
    for name in sorted(on_redis.keys() | on_raftcoord.keys()):
        there, here = on_redis.get(name), on_raftcoord.get(name)
        if there != here or here == "failed":
            reason = REASONS.get(name.partition("[")[0], "")
            is_explained &= there != "passed" or bool(reason)
            print(f"  {name}: {there} on Redis, {here} on raftcoord. {reason}")
    return is_explained


def main() -> int:
    parser = argparse.ArgumentParser(
        description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter
    )
    parser.add_argument("--celery", type=Path, metavar="CLONE")
    parser.add_argument("--kombu", type=Path, metavar="CLONE")
    parser.add_argument(
        "--only",
        choices=("redis", "raftcoord"),
        help="run against one system, and reuse the other's last report",
    )
    parser.add_argument("--reports", type=Path, default=ROOT / "build" / "celery-suites", metavar="FOLDER")
    parser.add_argument("-k", default="test", metavar="EXPRESSION", help="select tests, like pytest's -k")
    arguments = parser.parse_args()
    clones = {suite: clone for suite in ("kombu", "celery") if (clone := getattr(arguments, suite))}
    if not clones or not all((clone / "t" / "integration").is_dir() for clone in clones.values()):
        parser.error("pass --celery or --kombu with the path of a clone that contains t/integration")
    arguments.reports.mkdir(parents=True, exist_ok=True)
    is_good = True
    for suite, clone in clones.items():
        reports = {one: arguments.reports.resolve() / f"{suite}-{one}.xml" for one in ("redis", "raftcoord")}
        for system in [arguments.only] if arguments.only else reports:
            run_on(system, suite, clone, reports[system], ["-k", f"not ({ELSEWHERE}) and ({arguments.k})"])
        is_good &= compare(
            suite, *(outcomes(report) if report.exists() else {} for report in reports.values())
        )
    return 0 if is_good else 1


if __name__ == "__main__":
    sys.exit(main())
