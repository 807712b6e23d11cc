"""Each `raftcoord` command that `status` prints works as printed, in the situation that prints it.

`status` runs with `--config` alone, as on a replica's machine. Conditions that take days or a broken disk to
arise are added to a real cluster's statuses. `tests/unit/admin/test_printed_advice.py` runs `recover`.
"""

import ast
import contextlib
import json
import os
import re
import shlex
import signal
import subprocess
import sys
from pathlib import Path
from unittest import mock

import pytest

from jepsen_tests.releases import EARLIER, is_in_git_history, unpack
from raftcoord import Admin, Client, LocalCluster, Queue, Variable
from raftcoord.console import health
from raftcoord.server.health import operator_warnings
from raftcoord.server.health.commit_latency import SlowCommits
from raftcoord.server.health.operator_warnings import OperatorWarnings
from tests.support.loopback import free_addresses
from tests.support.waiting import eventually

pytestmark = pytest.mark.slow

SECRET = "the secret of the replicas in this test"
THIS = [sys.executable, "-m", "raftcoord.server"]
NEXT = [sys.executable, str(Path(__file__).with_name("next_release.py"))]
COMMAND = re.compile(r"(?<=`)raftcoord [^`]+(?=`)|(?:(?<=→  )|(?<=run: ))raftcoord .*")


class Site:
    """Replicas with configuration files, and an operator who has no environment variables."""

    def __init__(self, directory, raftcoord):
        self.directory, self.run, self.processes = directory, raftcoord, {}
        self.listen, self.peer = (dict(zip(("r1", "r2", "r3"), free_addresses(3), strict=True)) for _ in "12")

    def start(self, name, peers, program=THIS, code=None, **settings):
        settings |= {"name": name, "data_dir": str(self.directory / name), "listen": self.listen[name]}
        settings = {"bootstrap": "auto", **settings, "secret": SECRET, "ops_listen": ""}
        lines = [f"{key} = {json.dumps(value)}" for key, value in settings.items()]
        lines += ["[peers]", *(f'{each} = "{self.peer[each]}"' for each in peers.split())]
        self.config(name).write_text("\n".join(lines))
        self.processes[name] = subprocess.Popen(
            [*program, "--config", self.config(name)],
            stdout=subprocess.DEVNULL,
            stderr=subprocess.DEVNULL,
            cwd=self.directory,  # Python prefers a package in the working directory
            env={**os.environ, "PYTHONPATH": str(code or Path(__file__).parents[2])},
        )

    def stop(self, name):
        process = self.processes.pop(name)
        process.kill()
        process.wait()

    def config(self, name="r1"):
        return self.directory / f"{name}.toml"

    def admin(self):
        return Admin(self.listen["r1"], secret=SECRET)

    def wait(self, *options):
        done = self.run("status", "--wait-caught-up", "1m", *options or ("--config", self.config()))
        assert done.code == 0, done

    def follow(self, words, *options, fill=None):
        """Wait until `status` prints commands with `words`, and run each. `fill` has the placeholders."""

        commands = []

        def is_printed():
            output = self.run("status", *options or ("--config", self.config())).out
            commands.extend(command for command in COMMAND.findall(output) if f" {words} " in f"{command} ")
            return bool(commands)

        assert eventually(is_printed)
        # Each member gives a newcomer its own variant, and one is enough.
        for command in commands[:1] if words.startswith("member") else dict.fromkeys(commands):
            done = self.run(*((fill or {}).get(word, word) for word in shlex.split(command)[1:]))
            assert done.code == 0, (command, done)
        return done.out


@pytest.fixture
def site(raftcoord, tmp_path):
    site, on_sigterm = Site(tmp_path, raftcoord), signal.getsignal(signal.SIGTERM)
    with mock.patch.dict(os.environ):  # for --token-file
        yield site
    signal.signal(signal.SIGTERM, on_sigterm)  # `backup` replaces it
    for name in [*site.processes]:
        site.stop(name)


@contextlib.contextmanager
def reporting(**fields):
    """Change these fields in every replica's status."""
    statuses = Admin.statuses

    def changed(admin, *timeout):
        found = statuses(admin, *timeout).items()
        return {address: {**each, **fields} if isinstance(each, dict) else each for address, each in found}

    with mock.patch.object(Admin, "statuses", changed):
        yield


def test_advice_while_a_cluster_is_created_grows_and_loses_replicas(site):
    site.start("r1", "r1", bootstrap="manual")
    site.follow("init")
    site.start("r2", "r1 r2", bootstrap="manual")
    assert eventually(lambda: "have not joined" in site.run("status", "--config", site.config("r2")).out)
    site.follow("member add", "--config", site.config("r2"))
    site.wait()
    site.start("r3", "r1 r2 r3", join=site.peer["r1"])
    site.follow("member add", "--config", site.config("r3"))
    site.wait()

    slow = OperatorWarnings(slow_commits=SlowCommits(mean_s=1.0, usual_s=None), other_voter="r2")
    with reporting(warnings=[*slow.warnings().values()]):
        site.follow("member lead")
        site.follow("top")
    with reporting(lag=20_000):
        site.follow("member list")

    site.stop("r3")
    site.follow("member replace")
    site.stop("r2")
    site.follow("recover --help")


def test_advice_of_a_replacement_at_a_new_address(site):
    for name in site.peer:
        site.start(name, "r1 r2 r3", bootstrap="manual")
    site.admin().init()
    site.wait()
    site.stop("r3")
    (site.directory / "r3").rename(site.directory / "lost")
    (site.peer["r3"],) = free_addresses(1)
    site.start("r3", "r1 r2 r3", bootstrap="manual")
    site.follow("member replace", "--config", site.config("r3"))
    assert eventually(lambda: [each["connected"] for each in site.admin().members()] == [True] * 3)


def test_advice_about_data_and_maintenance_when_tokens_are_required(site, monkeypatch):
    monkeypatch.setenv("RAFTCOORD_LIMITS_STORE_BYTES_MAX", "1000000")
    site.start("r1", "r1")
    site.wait()
    token = site.run("token", "add", "me", "--admin", "--write", "*", "--config", site.config()).out
    (file := site.directory / "token").write_text(token)
    fill = {"TOKEN_FILE": file, "FILE": site.directory / "backup", "/etc/raftcoord.toml": site.config()}
    with Client(site.listen["r1"], token=token.strip()) as client:
        Queue("jobs", maxsize=1, client=client).put(1)
        Variable("app/ballast", client).set(bytes(830_000))
    assert "app/" in site.follow("ls", fill=fill)
    assert (
        site.run("schedule", "add", "s", "--into", "jobs", "--every", 1, address=site.listen["r1"]).code == 0
    )
    del os.environ["RAFTCOORD_TOKEN_FILE"]
    monkeypatch.setattr(health, "SCHEDULE_LATE_S", 0)
    assert "jobs" in site.follow("schedule ls", fill=fill)
    del os.environ["RAFTCOORD_TOKEN_FILE"]

    site.admin().set_quota("app/", 1000)
    assert "app/" in site.follow("quota list")
    with reporting(warnings=[*OperatorWarnings(since_backup_s=1e6).warnings().values()]):
        site.follow("backup", fill=fill)
    assert site.run("auth", "observe", "--config", site.config()).code == 0
    site.follow("auth on")

    site.stop("r1")
    site.start("r1", "r1", NEXT)
    site.wait()
    site.follow("upgrade")


def test_advice_without_credentials_for_a_replica_that_knows_no_tokens(site):
    site.start("r1", "r1 r2", bootstrap="manual")
    (file := site.directory / "token").write_text(site.run("token", "generate", "me").out)
    options = "--address", site.listen["r1"], "--token-file", file
    assert eventually(lambda: COMMAND.search(site.run("status", *options).out))
    command = COMMAND.search(site.run("status", *options).out)[0]
    done = site.run(*shlex.split(command.replace(health._CONFIG_PATH, shlex.quote(str(site.config()))))[1:])
    assert "r1 is waiting for r2" in done.out


def test_advice_for_one_of_two_clusters_reaches_that_cluster(site):
    with LocalCluster(1) as other, LocalCluster(1, limits={"store_bytes_max": 1_000_000}) as cluster:
        with Client(cluster.address) as client:
            Variable("ballast", client).set(bytes(830_000))
        options = "--address", f"{other.address},{cluster.address}"
        assert "ballast" in site.follow("ls", *options)
        code, _, error = site.run("status", "--wait-caught-up", 0, *options)
        assert (code, "different clusters" in error) == (1, True)


def test_wait_caught_up_gates_a_rolling_upgrade(site):
    release = EARLIER[-1]
    if not is_in_git_history(release):
        pytest.skip(f"the git history of this checkout does not include release {release}")
    code = unpack(release, site.directory)
    options = "--config", site.config()
    for name in site.peer:
        site.start(name, "r1 r2 r3", code=code)
    site.wait(*options)
    site.stop("r3")
    assert site.run("status", "--wait-caught-up", "300ms", *options).code == 1
    site.start("r3", "r1 r2 r3")
    site.wait(*options)


def test_every_command_in_the_diagnosis_is_followed():
    source = "".join(Path(module.__file__).read_text("utf-8") for module in (health, operator_warnings))
    suggested = set(re.findall(r'(?:`|(?<!r)")raftcoord ([a-z]+(?: [a-z]+)?)', source))
    for node in ast.walk(ast.parse(Path(health.__file__).read_text("utf-8"))):
        if isinstance(node, ast.Call) and getattr(node.func, "id", "") == "commands":
            suggested.add(" ".join(each.value for each in node.args[:2]))
    followed = set(re.findall(r'site\.follow\("([a-z ]*[a-z])', Path(__file__).read_text("utf-8")))
    # `up` is only mentioned, and the replicas' own messages have `init` and `member add`.
    assert suggested - {"up", "status --config"} | {"init", "member add"} == followed
