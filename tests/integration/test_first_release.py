"""Rolling upgrades under load: from 0.1.0 with authentication enabled afterward, and with a rollback."""

from __future__ import annotations

import contextlib
import os
import subprocess
import sys
from collections.abc import Iterator
from functools import partial
from pathlib import Path
from typing import Any, Final

import pytest

from jepsen_tests.releases import is_in_git_history, unpack
from raftcoord import (
    Admin,
    AuthenticationFailed,
    Client,
    Queue,
    RaftcoordError,
    Semaphore,
    UnsupportedVersion,
    Variable,
    __version__,
    get_client,
)
from raftcoord.cli.app import run
from raftcoord.client import follower_reads
from raftcoord.protocol.versions import THIS_RELEASE
from tests.integration.processes import CLI
from tests.support.loopback import free_addresses
from tests.support.waiting import eventually

pytestmark = pytest.mark.slow

ROOT: Final = Path(__file__).parents[2]
SECRET: Final = "a secret that nobody guesses"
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

TAKE_ALL_LEASES: Final = """
import sys
from raftcoord import Client, Semaphore

with Client(sys.argv[1]):
    semaphore = Semaphore(3, "partner")
    print(sum(semaphore.acquire(0) for _ in range(8)))
"""

TAKE_GROUPED: Final = """
import sys
from raftcoord import Client, Queue

with Client(sys.argv[1], session_ttl="5m", timeout="2m"):
    events = Queue("events")
    print(events.qsize(), len(list(events.items())), events.status().ready, events.status().delayed)
    while events.qsize():
        with events.claim_many(10) as batch:
            print([claim.value for claim in batch])
            for claim in batch:
                claim.ack()
"""


class Deployment:
    """Three replicas with configuration files as in the manual, each on an old release or this one."""

    def __init__(self, directory: Path, old_release: str) -> None:
        self.old_release = old_release
        self._folder, self._old = directory, unpack(old_release, directory)
        addresses = free_addresses(6)
        self._listen = dict(zip(("r1", "r2", "r3"), addresses[:3], strict=True))
        self._peers = dict(zip(self._listen, addresses[3:], strict=True))
        self.address = ",".join(self._listen.values())
        self._processes: dict[str, subprocess.Popen[bytes]] = {}

    def settings(self, name: str) -> str:
        return str(self._folder / f"{name}.toml")

    def start(self, name: str, *lines: str, is_old: bool = False) -> None:
        """Start or restart a replica with these extra lines in its configuration file."""
        self.stop(name)
        peers = [f'{peer} = "{address}"' for peer, address in self._peers.items()]
        own = [f'name = "{name}"', f'data_dir = "{self._folder / name}"', f'listen = "{self._listen[name]}"']
        text = "\n".join([*own, 'ops_listen = ""', *lines, "[peers]", *peers])
        Path(self.settings(name)).write_text(text)
        self._processes[name] = self.python(*CLI[1:], "serve", "--config", self.settings(name), is_old=is_old)

    def python(self, *arguments: str, is_old: bool) -> subprocess.Popen[bytes]:
        """Start Python with one of the two releases. Stderr, and a module's stdout, go to a log file."""
        path = str(self._old if is_old else ROOT)
        with (self._folder / "output").open("ab") as output:
            return subprocess.Popen(
                [sys.executable, *arguments],
                cwd=self._folder,  # Python prefers a package in the working directory
                env={**os.environ, "PYTHONPATH": path},
                stdout=output if arguments[0] == "-m" else subprocess.PIPE,
                stderr=output,
            )

    def stop(self, name: str) -> None:
        process = self._processes.pop(name, None)
        if process is not None:
            process.terminate()
            assert process.wait(60) == 0, (self._folder / "output").read_text()[-3000:]

    def wait_for_failure(self, name: str) -> str:
        """Wait until a replica exits with an error, and return the output of all processes."""
        assert self._processes[name].wait(60) != 0
        del self._processes[name]
        return (self._folder / "output").read_text()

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


def count_follower_reads(client: Client) -> int:
    """Write and read a variable repeatedly, and return how many reads were served by followers."""
    variable, answered = Variable("x", client=client), 0
    reads = client.aio.core.follower_reads
    accept = reads._check_response

    def counted(*arguments: Any) -> Any:
        nonlocal answered
        answer = accept(*arguments)
        answered += answer is not None
        return answer

    reads._check_response = counted  # type: ignore[method-assign]
    for number in range(200):
        variable.set(number)
        assert variable.get() == number
    reads._check_response = accept  # type: ignore[method-assign]
    return answered


@pytest.mark.parametrize("site", ["0.1.0"], indirect=True)
def test_rolling_upgrade_from_first_release_then_auth_keeps_clients_working(
    site: Deployment, capsys: pytest.CaptureFixture[str], monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(follower_reads, "LEADER_FALLBACK_S", 1.0)  # retry the followers sooner
    for name in ("r1", "r2", "r3"):
        site.start(name, is_old=True)
    assert eventually(site.is_healthy, 30)
    program = site.python("-c", WORK, site.address, is_old=True)
    assert program.stdout is not None
    try:
        assert next(program.stdout) == b"1\n"
        with Client(site.address, read_from_followers=True, set_as_default=False) as reader:
            assert count_follower_reads(reader) == 0
            for name in ("r3", "r2", "r1"):
                site.start(name, f'secret = "{SECRET}"', 'secret_old = "none"')
                assert eventually(site.is_healthy, 30)
                count_follower_reads(reader)
            assert eventually(lambda: count_follower_reads(reader) > 0, 30)
        assert FINALIZED in command(site, capsys, "upgrade")
        assert "r1, r2 and r3 have the same state." in command(site, capsys, "verify")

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

    with Client(site.address, token=token) as client:
        # the kill may precede the print
        assert Variable("count", client=client).get() - counted[-1] in (0, 1)
        command(site, capsys, "auth", "observe", is_admin=True)
        assert "lacks" not in command(site, capsys, "auth", "show", is_admin=True)
        command(site, capsys, "auth", "on", is_admin=True)
        assert Variable("count", client=client).add(1) > counted[-1]
    with pytest.raises(AuthenticationFailed, match="a token is required"), Client(site.address):
        pass
    for name in ("r1", "r2", "r3"):
        site.stop(name)


def wait_for_jobs() -> None:
    """Wait until the workers have finished 20 more jobs."""
    count: Variable[int] = Variable("count")
    target = count.get(timeout="1m") + 20
    assert eventually(lambda: count.get() >= target, 60)


def check_rollback_is_refused(site: Deployment, capsys: pytest.CaptureFixture[str]) -> None:
    site.start("r3", is_old=True)
    assert f"install raftcoord {THIS_RELEASE.first_releases[-1]} or newer" in site.wait_for_failure("r3")
    site.start("r3")
    command(site, capsys, "status", "--wait-caught-up", "2m")
    assert eventually(lambda: Admin(site.address).verify().same == ("r1", "r2", "r3"), 60)


def install_everywhere(site: Deployment, *, is_old: bool) -> None:
    """Restart each replica with a release, and let it commit jobs as the leader."""
    admin = Admin(site.address)

    def leads(name: str) -> bool:
        with contextlib.suppress(RaftcoordError):  # an election may be in progress
            if any(one["is_leader"] and one["name"] == name for one in admin.members()):
                return True
            admin.transfer_leadership(name)
        return False

    for name in ("r3", "r2", "r1"):
        site.start(name, "snapshot_log_entries = 100", is_old=is_old)
        assert run(["--address", site.address, "status", "--wait-caught-up", "2m"]) == 0
        assert eventually(partial(leads, name), 60)
        wait_for_jobs()
    releases = [status["version"] for status in admin.statuses().values()]
    assert releases == [site.old_release if is_old else __version__] * 3
    assert eventually(lambda: admin.verify().same == ("r1", "r2", "r3"), 60)


@contextlib.contextmanager
def under_load(site: Deployment) -> Iterator[None]:
    """Start the old release, run an old and a new worker during the block, and then check every job."""
    for name in ("r1", "r2", "r3"):
        site.start(name, is_old=True)
    assert eventually(site.is_healthy, 30)
    with Client(site.address, session_ttl="5m", timeout="2m"), contextlib.ExitStack() as stack:
        workers = {
            name: site.python("-c", JOBS, site.address, name, is_old=name == "old") for name in ("old", "new")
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


@pytest.mark.sampled
@pytest.mark.parametrize("site", ["0.7.0", "0.8.0"], indirect=True)
def test_loaded_cluster_upgrades_and_rolls_back(site: Deployment) -> None:
    with under_load(site):
        install_everywhere(site, is_old=False)
        install_everywhere(site, is_old=True)
    for name in ("r1", "r2", "r3"):
        site.stop(name)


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
        for is_old in (False, True, False):
            install_everywhere(site, is_old=is_old)
            check_groups_are_refused()
        assert FINALIZED in command(site, capsys, "upgrade")
        events: Queue[int] = Queue("events", group_limit=1)
        events.put_many([1, 2, 3], group="a")
        events.put(4, group="b")
        wait_for_jobs()
        check_rollback_is_refused(site, capsys)
    with site.python("-c", TAKE_GROUPED, site.address, is_old=True) as old_client:
        assert old_client.communicate(timeout=60)[0] == b"4 4 2 0\n[1, 4]\n[2]\n[3]\n"
    for name in ("r1", "r2", "r3"):
        site.stop(name)


@pytest.mark.parametrize("site", ["0.9.1"], indirect=True)
def test_old_clients_outlast_rollback_finalized_upgrade_and_semaphore_configure(
    site: Deployment, capsys: pytest.CaptureFixture[str]
) -> None:
    with under_load(site):
        partner = Semaphore("partner", 3)
        for is_old in (False, True, False):
            install_everywhere(site, is_old=is_old)
            with pytest.raises(UnsupportedVersion):
                partner.configure(max_leases=5)
        assert FINALIZED in command(site, capsys, "upgrade")
        for limit in (5, 1, 3, 4):
            partner.configure(max_leases=limit)
            wait_for_jobs()
        check_rollback_is_refused(site, capsys)
    with site.python("-c", TAKE_ALL_LEASES, site.address, is_old=True) as restarted:
        assert restarted.communicate(timeout=60)[0] == b"4\n"
    for name in ("r1", "r2", "r3"):
        site.stop(name)
