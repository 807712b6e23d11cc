"""Upgrades of real replicas: data of the first release, and rolling upgrades from the previous release."""

import contextlib
import json
import os
import subprocess
import sys
from collections import Counter, defaultdict
from collections.abc import Callable, Iterator
from functools import partial
from pathlib import Path
from typing import Any, Final

import pytest

from jepsen_tests.releases import PREVIOUS, bootstrap_settings, is_in_git_history, unpack
from raftcoord import (
    Admin,
    AuthenticationFailed,
    Client,
    Queue,
    RaftcoordError,
    StoreFull,
    UnsupportedVersion,
    Variable,
    __version__,
    get_client,
)
from raftcoord.cli.app import run
from raftcoord.protocol.versions import THIS_RELEASE
from tests.integration import batch_jobs, tenant_jobs
from tests.integration.processes import CLI
from tests.support.loopback import free_addresses
from tests.support.waiting import eventually

pytestmark = pytest.mark.slow

ROOT: Final = Path(__file__).parents[2]
SECRET: Final = "a secret that nobody guesses"
SHORT_SECRET: Final = "short"
FINALIZED: Final = f"The cluster is now at version {THIS_RELEASE.max_version}."

WORK: Final = """
import sys, time
from raftcoord import Client, Lock, Variable

with Client(sys.argv[1], name="shop", session_ttl="1m") as client:
    count, lock = Variable("count", client=client), Lock("till", client=client)
    while True:
        with lock:
            print(count.add(1), flush=True)
        time.sleep(0.01)
"""

# Each job's acknowledgment, its result and a counter commit together, under a lock that all workers share.
JOBS: Final = """
import sys
from raftcoord import Client, Lock, Queue, Semaphore, Variable

with Client(sys.argv[1], session_ttl="5m", timeout="2m") as client:
    number = 0
    while not Variable("stop").get(default=False):
        Queue("jobs").put([sys.argv[2], number])
        number += 1
        with Queue("jobs").claim() as claim, Semaphore(3, "partner"), Lock("count") as lock:
            count = Variable("count").get(default=0)

            def finish(transaction):
                transaction.ack(claim)
                transaction.put(Queue("results"), [lock.fence, claim.value])
                transaction.set(Variable("count"), count + 1)

            client.transact(finish)
    print(number)
"""

STORE: Final = """
import sys
from raftcoord import Client, Queue, Variable

with Client(sys.argv[1], timeout="1m"):
    Variable("ballast").set(bytes(200_000))
    for number in range(300):
        Queue("orders").put(number)
"""


class Deployment:
    """Three replicas with configuration files as in the manual, each on any release."""

    def __init__(self, directory: Path, created_by: str) -> None:
        self.created_by, self.folder = created_by, directory
        self._code = {__version__: ROOT}
        for release in {created_by, PREVIOUS}:
            (directory / release).mkdir()
            self._code[release] = unpack(release, directory / release)
        addresses = free_addresses(6)
        self._listen = dict(zip(("r1", "r2", "r3"), addresses[:3], strict=True))
        self._peers = dict(zip(self._listen, addresses[3:], strict=True))
        self.address = ",".join(self._listen.values())
        self._processes: dict[str, subprocess.Popen[bytes]] = {}

    def settings(self, name: str) -> str:
        return str(self.folder / f"{name}.toml")

    def start(self, name: str, *lines: str, release: str = __version__) -> None:
        """Start or restart a replica with these extra lines in its configuration file."""
        self.stop(name)
        peers = [f'{peer} = "{address}"' for peer, address in self._peers.items()]
        own = [f'name = "{name}"', f'data_dir = "{self.folder / name}"', f'listen = "{self._listen[name]}"']
        text = "\n".join([*own, 'ops_listen = ""', *lines, "[peers]", *peers])
        Path(self.settings(name)).write_text(text)
        self._processes[name] = self.python(
            *CLI[1:], "serve", "--config", self.settings(name), release=release
        )

    def python(self, *arguments: str, release: str = __version__) -> subprocess.Popen[bytes]:
        """Start Python with a release. Stderr, and a module's stdout, go to a log file."""
        path = str(self._code[release])
        with (self.folder / "output").open("ab") as output:
            return subprocess.Popen(
                [sys.executable, *arguments],
                cwd=self.folder,  # Python prefers a package in the working directory
                env={**os.environ, "PYTHONPATH": path},
                stdout=output if arguments[0] == "-m" else subprocess.PIPE,
                stderr=output,
            )

    def stop(self, name: str) -> None:
        process = self._processes.pop(name, None)
        if process is not None:
            process.terminate()
            assert process.wait(60) == 0, (self.folder / "output").read_text()[-3000:]

    def start_all(self, *lines: str, release: str = __version__) -> None:
        """Stop all replicas, and start them on a release. The cluster's first release also stores data."""
        self.stop_all()
        settings = bootstrap_settings(release) if release == self.created_by else {}
        bootstrap = [f'{key} = "{value}"' for key, value in settings.items()]
        for name in self._listen:
            self.start(name, *lines, *bootstrap, release=release)
        if release != self.created_by:
            assert eventually(self.is_healthy, 30)
            return
        with self.python("-c", STORE, self.address, release=release) as writer:
            assert writer.wait(60) == 0

    def stop_all(self) -> None:
        for name in self._listen:
            self.stop(name)

    def wait_for_failure(self, name: str) -> str:
        """Wait until a replica exits with an error, and return the output of all processes."""
        assert self._processes[name].wait(60) != 0
        del self._processes[name]
        return (self.folder / "output").read_text()

    def kill(self) -> None:
        """Kill the remaining replicas."""
        for process in self._processes.values():
            process.kill()
            process.wait()

    def is_healthy(self) -> bool:
        """Return whether all replicas are ready and caught up."""
        statuses = [each for each in Admin(self.address).statuses().values() if isinstance(each, dict)]
        ends = [each["commit_index"] for each in statuses]
        return len(ends) == 3 and all(each["ready"] for each in statuses) and max(ends) - min(ends) < 100


@pytest.fixture
def site(request: pytest.FixtureRequest, tmp_path: Path) -> Iterator[Deployment]:
    if not is_in_git_history(request.param):
        pytest.skip(f"the git history of this checkout does not include release {request.param}")
    site = Deployment(tmp_path, request.param)
    yield site
    site.kill()


def command(site: Deployment, capsys: pytest.CaptureFixture[str], *words: str, is_admin: bool = False) -> str:
    """Run a CLI command and return its stdout."""
    config = ["--config", site.settings("r1")] if is_admin else []
    code = run(["--address", site.address, *words, *config])
    output = capsys.readouterr()
    assert code == 0, output
    return output.out


@pytest.mark.parametrize("site", ["0.1.0"], indirect=True)
def test_full_store_of_first_release_with_short_secret_reaches_newest_version_and_enforces_auth(
    site: Deployment, capsys: pytest.CaptureFixture[str]
) -> None:
    """Follows "Upgrade with downtime" in `docs/operations/upgrades.md`."""
    settings = f'secret = "{SHORT_SECRET}"', "snapshot_log_entries = 100"
    site.start_all(*settings, release=site.created_by)
    assert run(["--address", site.address, "status"]) != 0
    assert "0.1.0, which is too old" in capsys.readouterr().out

    site.start_all(*settings, "limits.store_bytes_max = 200_000")
    with pytest.raises(UnsupportedVersion, match="raftcoord upgrade"), Client(site.address):
        Variable("ballast").get()
    for is_admin in (False, True):
        shown = command(site, capsys, "status", "--wait-caught-up", "2m", is_admin=is_admin)
        assert shown.startswith("DEGRADED: Clients of this release refuse to connect")
        command(site, capsys, "backup", site.settings(f"backup-{is_admin}") + ".backup", is_admin=is_admin)
    assert eventually(lambda: "The store is full" in command(site, capsys, "status"), 30)
    assert FINALIZED in command(site, capsys, "upgrade", is_admin=True)
    assert "r1, r2 and r3 have the same state." in command(site, capsys, "verify")
    with Client(site.address):
        with pytest.raises(StoreFull):
            Variable("more").set(1)
        assert Variable("ballast").get() == bytes(200_000)
        Variable("ballast").delete()
        assert Queue("orders").get(batch=True) == [*range(300)]

    for name in ("r3", "r2", "r1"):
        site.start(name, f'secret = "{SECRET}"', f'secret_old = "{SHORT_SECRET}"')
        assert eventually(site.is_healthy, 30)
    program = site.python("-c", WORK, site.address)
    assert program.stdout is not None
    try:
        assert next(program.stdout) == b"1\n"
        command(site, capsys, "auth", "observe", is_admin=True)
        assert "shop at 127.0.0.1 lacks a token" in command(site, capsys, "auth", "show", is_admin=True)
        assert run(["--address", site.address, "auth", "on", "--config", site.settings("r1")]) == 1
        assert "clients would be denied: " in capsys.readouterr().err
        token = command(site, capsys, "token", "add", "shop", "--write", "*", is_admin=True).strip()
    finally:
        program.kill()
        counted = [int(line) for line in program.stdout.read().split()]
        program.wait()
        program.stdout.close()
    assert counted == [*range(2, len(counted) + 2)], "an increment was lost or applied twice"

    counted.insert(0, 1)
    with Client(site.address, token=token) as client:
        # the kill may precede the print
        assert Variable("count", client=client).get() - counted[-1] in (0, 1)
        command(site, capsys, "auth", "observe", is_admin=True)
        assert "lacks" not in command(site, capsys, "auth", "show", is_admin=True)
        command(site, capsys, "auth", "on", is_admin=True)
        assert Variable("count", client=client).add(1) > counted[-1]
    with pytest.raises(AuthenticationFailed, match="a token is required"), Client(site.address):
        pass
    site.stop_all()


def wait_for_jobs() -> None:
    """Wait until the workers have finished 20 more jobs."""
    count: Variable[int] = Variable("count")
    target = count.get(timeout="1m") + 20
    assert eventually(lambda: count.get() >= target, 60)


def check_rollback(site: Deployment, capsys: pytest.CaptureFixture[str]) -> None:
    """After finalization, the previous release runs only if this release has added no cluster version."""
    site.start("r3", release=PREVIOUS)
    if THIS_RELEASE.first_releases[-1] == __version__:
        assert f"install raftcoord {__version__} or newer" in site.wait_for_failure("r3")
        site.start("r3")
    command(site, capsys, "status", "--wait-caught-up", "2m")
    assert eventually(lambda: Admin(site.address).verify().same == ("r1", "r2", "r3"), 60)


def install_everywhere(
    site: Deployment, release: str, wait_for_work: Callable[[], None] = wait_for_jobs
) -> None:
    """Restart each replica with a release, and let it commit work as the leader."""
    admin = Admin(site.address)

    def leads(name: str) -> bool:
        with contextlib.suppress(RaftcoordError):  # an election may be in progress
            if any(one["is_leader"] and one["name"] == name for one in admin.members()):
                return True
            admin.transfer_leadership(name)
        return False

    for name in ("r3", "r2", "r1"):
        site.start(name, "snapshot_log_entries = 100", release=release)
        assert run(["--address", site.address, "status", "--wait-caught-up", "2m"]) == 0
        assert eventually(partial(leads, name), 60)
        wait_for_work()
    releases = [status["version"] for status in admin.statuses().values()]
    assert releases == [release] * 3
    assert eventually(lambda: admin.verify().same == ("r1", "r2", "r3"), 60)


@contextlib.contextmanager
def under_load(site: Deployment) -> Iterator[None]:
    """Start the previous release, run a worker of each release during the block, and then check every job."""
    site.start_all(release=site.created_by)
    site.start_all(release=PREVIOUS)
    with Client(site.address, session_ttl="5m", timeout="2m"), contextlib.ExitStack() as stack:
        workers = {
            name: site.python("-c", JOBS, site.address, name, release=name)
            for name in (PREVIOUS, __version__)
        }
        for worker in workers.values():
            stack.enter_context(worker)
            stack.callback(worker.kill)
        wait_for_jobs()
        yield

        Variable("stop").set(True)
        outputs = {name: worker.communicate(timeout=60)[0] for name, worker in workers.items()}
        assert [worker.returncode for worker in workers.values()] == [0, 0]
        assert all(int(output) > 0 for output in outputs.values())
        jobs = [[name, number] for name, output in outputs.items() for number in range(int(output))]
        fences, results = zip(*Queue("results").get(batch=True), strict=True)
        assert sorted(results) == sorted(jobs), "a job was lost or finished twice"
        assert Variable("count").get() == len(jobs), "two workers held the lock"
        assert list(fences) == sorted(set(fences))
        assert Queue("jobs").unfinished() == 0


@pytest.mark.parametrize("site", ["0.15.0"], indirect=True)
def test_groups_work_only_after_rollback_and_finalized_upgrade_under_load(
    site: Deployment, capsys: pytest.CaptureFixture[str]
) -> None:
    def check_groups_are_refused() -> None:
        for call in (
            partial(Queue("events").put, 0, group="a"),
            partial(Queue("events").configure, group_limit=2),
            partial(Queue("events", group_limit=1).claim, timeout=0),
            partial(get_client().transact, lambda changes: changes.put(Queue("events"), 0, group="a")),
        ):
            with pytest.raises(UnsupportedVersion, match="`raftcoord upgrade`"):
                call()
        assert not Queue("events").status().exists

    with under_load(site):
        check_groups_are_refused()
        for release in (__version__, PREVIOUS, __version__):
            install_everywhere(site, release)
            check_groups_are_refused()
        assert FINALIZED in command(site, capsys, "upgrade")
        events: Queue[int] = Queue("events", group_limit=1)
        events.put_many([1, 2, 3], group="a")
        events.put(4, group="b")
        wait_for_jobs()
        check_rollback(site, capsys)
    site.stop_all()


class Application(contextlib.ExitStack):
    """The processes of a script, on any release, and the events that they record."""

    def __init__(self, site: Deployment, script: str) -> None:
        super().__init__()
        self._site, self._script = site, script
        self._workers: list[subprocess.Popen[bytes]] = []
        (site.folder / "events").touch()

    def start(self, role: str, release: str) -> None:
        """Start a process that must run until `wait_for_exit`."""
        worker = self.enter_context(
            self._site.python(self._script, role, self._site.address, release=release)
        )
        self.callback(worker.kill)
        self._workers.append(worker)

    def run_once(self, role: str, release: str) -> None:
        with self._site.python(self._script, role, self._site.address, release=release) as process:
            assert process.wait(60) == 0, self._output()

    def events(self) -> list[dict[str, Any]]:
        return [json.loads(line) for line in (self._site.folder / "events").read_text().split("\n")[:-1]]

    def count(self, event: str, **fields: str) -> int:
        return sum(one.items() >= {"event": event, **fields}.items() for one in self.events())

    def wait_for(self, more: int, event: str, **fields: str) -> None:
        """Wait for `more` further events with these fields."""
        target = self.count(event, **fields) + more
        is_reached = eventually(lambda: self.count(event, **fields) >= target or self._has_exited(), 60)
        assert is_reached, (event, fields)
        assert not self._has_exited(), self._output()

    def wait_for_exit(self) -> None:
        assert not any(worker.wait(60) for worker in self._workers), self._output()

    def _has_exited(self) -> bool:
        return any(worker.poll() is not None for worker in self._workers)

    def _output(self) -> str:
        return (self._site.folder / "output").read_text()[-3000:]


def check_tenant_jobs(events: list[dict[str, Any]], dead_letters: list[str]) -> None:
    """Check that each job ran in its group's order until it finished, and that only failures were counted."""
    puts, deliveries = defaultdict(list), defaultdict(list)
    for event in events:
        if event["event"] == "put":
            puts[event["group"]].append(event["job"])
    for event in sorted((one for one in events if "fence" in one), key=lambda one: one["fence"]):
        deliveries[event["group"]].append(event)
    expected_dead = []
    for group in puts.keys() | deliveries.keys():
        waiting, failures = puts[group], 0
        for event in deliveries[group]:
            assert [event["job"]] == waiting[:1], f"out of order: {event}"
            assert event["deliveries"] == failures + 1, f"miscounted: {event}"
            failures += event["event"] in ("failure", "crash")
            is_dead = event["event"] == "reject" or failures == tenant_jobs.DELIVERIES_MAX
            if is_dead or event["event"] == "ack":
                waiting, failures = waiting[1:], 0
            if is_dead:
                expected_dead.append(event["job"])
        assert not waiting, "jobs were lost"
    assert sorted(dead_letters) == sorted(expected_dead), "the dead letters differ"


@pytest.mark.parametrize(
    ("deliveries", "dead_letters", "problem"),
    [
        ("a failure 1, a snooze 2, a ack 2, b reject 1", ["b"], None),
        ("a snooze 1, b ack 1, a ack 1", [], "out of order"),
        ("a ack 1, b ack 1, b ack 1", [], "out of order"),
        ("a snooze 1, a ack 2, b ack 1", [], "miscounted"),
        ("a ack 1, b crash 1", [], "lost"),
        ("a ack 1, b failure 1, b crash 2, b failure 3", [], "dead letters differ"),
    ],
)
def test_check_of_tenant_jobs_rejects_bad_histories(deliveries, dead_letters, problem) -> None:
    events = [{"event": "put", "job": job, "group": "g"} for job in "ab"] + [
        {"event": outcome, "job": job, "group": "g", "fence": fence, "deliveries": int(count)}
        for fence, (job, outcome, count) in enumerate(map(str.split, deliveries.split(", ")))
    ]
    with pytest.raises(AssertionError, match=problem) if problem else contextlib.nullcontext():
        check_tenant_jobs(events, dead_letters)


@pytest.mark.parametrize("site", ["0.16.0"], indirect=True)
def test_grouped_jobs_keep_their_order_through_upgrade_rollback_and_finalization(
    site: Deployment, capsys: pytest.CaptureFixture[str]
) -> None:
    """Workers of both releases run throughout. They snooze and reject as soon as they can."""
    releases = PREVIOUS, __version__

    def wait_for_work() -> None:
        for release in releases:
            app.wait_for(20, "ack", release=release)

    site.start_all(release=site.created_by)
    site.start_all(release=PREVIOUS)
    with Client(site.address, session_ttl="5m", timeout="2m"), Application(site, tenant_jobs.__file__) as app:
        events, count = app.events, app.count
        for release in releases:
            app.start("serve", release)
        wait_for_work()
        for release in (__version__, PREVIOUS, __version__):
            app.run_once("crash", release)
            install_everywhere(site, release, wait_for_work)
        assert count("refused") > 0 == count("snooze") + count("reject")
        assert all("`raftcoord upgrade`" in one["text"] for one in events() if one["event"] == "refused")

        assert FINALIZED in command(site, capsys, "upgrade")
        for release in releases:
            app.run_once("crash", release)
        app.wait_for(20, "snooze")
        app.wait_for(10, "reject")
        install_everywhere(site, __version__, wait_for_work)  # from snapshots of the new version
        assert eventually(lambda: count("listed", release=PREVIOUS, cause="rejected"), 60)
        check_rollback(site, capsys)
        Variable("stop").set(True)
        app.wait_for_exit()

        dead_letters = [item.value for item in Queue("failed-hooks").items()]
        check_tenant_jobs(events(), dead_letters)
        app.run_once("repair", PREVIOUS)
        assert sorted(one["job"] for one in events() if one["event"] == "repaired") == sorted(dead_letters)
        assert count("repaired", cause="rejected") == count("reject")
        assert Queue("hooks").unfinished() == Queue("failed-hooks").unfinished() == 0
    site.stop_all()
    print(sorted(Counter(f"{one['release']} {one['event']}" for one in events()).items()))


def check_batch_jobs(events: list[dict[str, Any]]) -> None:
    """Check that each job finished once, that only failures were counted, and that its id is its own."""
    ends = [event for event in events if event["event"] in ("ack", "failure")]
    finished = sorted(event["job"] for event in ends if event["event"] == "ack")
    put = sorted(job for event in events if event["event"] == "put" for job in event["jobs"])
    assert finished == put, "a job was lost or finished twice"
    counts = Counter[str]()
    for event in ends:
        counts[event["job"]] += 1
        assert event["deliveries"] == counts[event["job"]], f"miscounted: {event}"
    pairs = {(event["job"], event["id"]) for event in ends if event["id"] is not None}
    assert len({job for job, _ in pairs}) == len(pairs), "a job id changed"
    assert len({job_id for _, job_id in pairs}) == len(pairs), "a job id was issued twice"


@pytest.mark.parametrize(
    ("deliveries", "problem"),
    [
        ("a failure 1 7, a ack 2 7, b ack 1 8", None),
        ("a ack 1 7", "lost or finished twice"),
        ("a ack 1 7, a ack 2 7, b ack 1 8", "lost or finished twice"),
        ("a ack 2 7, b ack 1 8", "miscounted"),
        ("a failure 1 7, a ack 2 9, b ack 1 8", "id changed"),
        ("a ack 1 7, b ack 1 7", "issued twice"),
    ],
)
def test_check_of_batch_jobs_rejects_bad_histories(deliveries, problem) -> None:
    events = [{"event": "put", "jobs": ["a", "b"]}] + [
        {"event": outcome, "job": job, "deliveries": int(count), "id": job_id}
        for job, outcome, count, job_id in map(str.split, deliveries.split(", "))
    ]
    with pytest.raises(AssertionError, match=problem) if problem else contextlib.nullcontext():
        check_batch_jobs(events)


@pytest.mark.parametrize("site", ["0.17.0"], indirect=True)
def test_claims_outlast_upgrade_rollback_and_finalization_and_jobs_then_have_ids(
    site: Deployment, capsys: pytest.CaptureFixture[str]
) -> None:
    """Each release has a worker that runs throughout, and a process that holds a batch throughout."""
    releases = PREVIOUS, __version__

    def wait_for_work() -> None:
        for release in releases:
            app.wait_for(20, "ack", release=release)

    def ids() -> dict[str, str]:
        return {event["job"]: event["id"] for event in app.events() if event.get("id")}

    site.start_all(release=site.created_by)
    with Client(site.address, session_ttl="5m", timeout="2m"), Application(site, batch_jobs.__file__) as app:
        for release in releases:
            app.start("hold", release)
        assert eventually(lambda: app.count("holding") == len(releases), 60)
        for release in releases:
            app.start("serve", release)
        wait_for_work()
        for release in (__version__, PREVIOUS, __version__):
            install_everywhere(site, release, wait_for_work)
        assert not ids()

        assert FINALIZED in command(site, capsys, "upgrade")
        assert eventually(lambda: len(ids()) >= 20, 60)
        with Queue("orders").claim() as claim:  # stored by the previous release
            old_id = claim.id
            assert (claim.value, claim.enqueued_at) == (0, None)
            claim.nack(0)
        install_everywhere(site, __version__, wait_for_work)  # from snapshots of the new version
        check_rollback(site, capsys)
        with Queue("orders").claim() as claim:
            assert (claim.value, claim.id) == (0, old_id)
        Variable("finalized").set(True)
        Variable("stop").set(True)
        app.wait_for_exit()

        check_batch_jobs(app.events())
        assert old_id not in ids().values()
        assert Variable("finished").get() == app.count("ack"), "a write was lost or applied twice"
        for name in ("tasks", *(f"held-{release}" for release in releases)):
            assert Queue(name).unfinished() == 0
    site.stop_all()
