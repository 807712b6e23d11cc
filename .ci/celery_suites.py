"""Runs the integration tests of Celery and kombu on Redis and on raftcoord, and compares what passes.

    make celery-suites CELERY=../celery KOMBU=../kombu

CELERY and KOMBU are clones of these projects, at the tags of the installed releases. Nothing in them is
changed. It needs `redis-server`, in which Celery's test tasks also note what they did.

It fails if a test passes on Redis only, and `REASONS` does not say why.
pytest loads this file as a plugin, too.
"""

from __future__ import annotations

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
# These files test the code of another backend or broker, whichever one is configured.
OF_OTHERS: Final = ("backend", "cache_backend", "database_backend", "redis_backend", "connection_recovery")
# These name a server of their own, which this program does not start.
ELSEWHERE: Final = (
    "test_run_worker or test_request_backend_down or test_report_with_multiserver_result_backend"
)
_ONE_DRAIN: Final = "It expects three messages of one `drain_events`, which only py-amqp delivers."
_IN_REDIS: Final = "It looks at the keys, channels or connections of the Redis server."
_OF_OTHER_TESTS: Final = "It depends on the log level or the flags that other tests leave in the process."
REASONS: Final = {
    "test_trace_log_arguments::test_task_success": _OF_OTHER_TESTS,
    "test_trace_log_arguments::test_task_failed": _OF_OTHER_TESTS,
    "test_worker::test_pidbox_reset_after_repeated_control_errors": _OF_OTHER_TESTS,
    "test_chain::test_chord_header_id_duplicated_on_rabbitmq_msg_duplication": (
        "It publishes a property that is no JSON. Celery expects it to fail on Redis, too."
    ),
    "test_chord::test_error_propagates_from_chord": "Celery expects it to fail on Redis, too (#6437).",
    "test_backend_leak_in_fixture_teardown::test_fixture_teardown_releases_backend_connections": _IN_REDIS,
    "test_chord::test_chord_on_error": _IN_REDIS,
    "test_task_redis_result_backend::test_asyncresult_forget_cancels_subscription": _IN_REDIS,
    "test_task_redis_result_backend::test_asyncresult_get_cancels_subscription": _IN_REDIS,
    "test_BasePriority::test_publish_consume": _ONE_DRAIN,
    "test_BasePriority::test_publish_requeue_consume": _ONE_DRAIN,
}

# kombu has classes of tests that each transport derives from.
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
    """A URL that passes Celery's check for Redis: most tests of chords are skipped with any other backend."""

    __slots__ = ()

    def startswith(self, prefix: Any, *bounds: Any) -> bool:
        return "redis".startswith(prefix) or super().startswith(prefix, *bounds)


@pytest.hookimpl
def pytest_collection_finish() -> None:
    conftest: Any = sys.modules.get("t.integration.conftest")
    if conftest is not None and hasattr(conftest, "TEST_BACKEND"):
        conftest.TEST_BACKEND = _LikeRedis(conftest.TEST_BACKEND)


def outcomes(report: Path) -> dict[str, str]:
    """Return "passed", "failed" or "skipped" for each test of a JUnit report; of repeated ones, the last."""
    found = {}
    for case in ElementTree.parse(report).iter("testcase"):
        tags = {child.tag for child in case}
        name = f"{case.get('classname', '').rpartition('.')[2]}::{case.get('name')}"
        found[name] = (
            "failed" if tags & {"failure", "error"} else "skipped" if "skipped" in tags else "passed"
        )
    return found


def run(suite: str, clone: Path, report: Path, environment: dict[str, str], selection: list[str]) -> None:
    """Run a suite with the installed package, and the tests of its clone."""
    with tempfile.TemporaryDirectory() as name:
        folder = Path(name)
        (folder / "t").symlink_to(clone.resolve() / "t")
        (folder / "sitecustomize.py").write_text(
            "import raftcoord.celery\n"
        )  # also in workers that tests start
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
            "PYTHONPATH": os.pathsep.join((name, str(ROOT / ".ci"))),
            "PATH": os.pathsep.join((str(Path(sys.executable).parent), os.environ["PATH"])),  # has `celery`
        }
        subprocess.run(command, cwd=folder, env={**os.environ, **environment, **paths}, check=False)


def run_on(system: str, suite: str, clone: Path, report: Path, selection: list[str]) -> None:
    """Start the servers, and run a suite."""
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
    """Print what differs; return whether all of it has a reason."""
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
        "--only", choices=("redis", "raftcoord"), help="take the other's report from the last run"
    )
    parser.add_argument("--reports", type=Path, default=ROOT / "build" / "celery-suites", metavar="FOLDER")
    parser.add_argument("-k", default="test", metavar="EXPRESSION", help="as for pytest")
    arguments = parser.parse_args()
    clones = {suite: clone for suite in ("kombu", "celery") if (clone := getattr(arguments, suite))}
    if not clones or not all((clone / "t" / "integration").is_dir() for clone in clones.values()):
        parser.error("name a clone of Celery or of kombu: it has the folder t/integration")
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
