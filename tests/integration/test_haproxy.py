"""Clients, watches and operator commands work through a real HAProxy with the manual's configuration."""

import json
import re
import shutil
import signal
import subprocess
import sys
from collections.abc import Iterator
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path

import pytest

from raftcoord import Admin, Client, Queue, Variable
from raftcoord.admin.summary import summarize_all
from tests.integration.monitored_cluster import NAMES, SECRET, Replicas
from tests.support.loopback import free_addresses
from tests.support.waiting import eventually

HAPROXY = shutil.which("haproxy") or shutil.which("haproxy", path="/usr/sbin")
PAGE = Path(__file__).resolve().parents[2] / "docs/operations/load-balancers.md"

pytestmark = [
    pytest.mark.slow,
    pytest.mark.skipif(HAPROXY is None, reason="haproxy is missing (Debian: haproxy)"),
]


class Balanced(Replicas):
    """Three replicas that advertise the address of an HAProxy."""

    def __init__(self, directory: Path) -> None:
        (self.balancer,) = free_addresses(1)
        super().__init__(directory, advertise=self.balancer)
        self.admin = Admin(self.balancer, secret=SECRET)

    def start_haproxy(self) -> None:
        assert HAPROXY is not None
        (config,) = re.findall(r"```text\n(.*?)```", PAGE.read_text("utf-8"), re.DOTALL)
        config = config.replace("10.0.0.100:7400", self.balancer)
        for number, name in enumerate(NAMES, 1):
            server = f"{self.clients[name]} port {self._http[name].rpartition(':')[2]}"
            config = config.replace(f"10.0.0.{number}:7400 port 7402", server)
        assert "10.0.0." not in config
        (path := self._folder / "haproxy.cfg").write_text(config, "utf-8")
        self._run("haproxy", [HAPROXY, "-db", "-f", str(path)])
        assert eventually(lambda: summarize_all(self.admin.statuses())["reachable"] == 3)
        assert eventually(lambda: self.leader() is not None)

    def leader(self) -> str:
        name: str = summarize_all(self.admin.statuses())["leader"]
        return name

    def command(self, *arguments: str, token: str) -> str:
        command = [sys.executable, "-m", "raftcoord.cli", *arguments]
        environment = {"RAFTCOORD_ADDRESS": self.balancer, "RAFTCOORD_TOKEN": token}
        result = subprocess.run(command, env=environment, check=False, capture_output=True, text=True)
        assert result.returncode == 0, result.stdout + result.stderr
        return result.stdout


@pytest.fixture
def site(tmp_path: Path) -> Iterator[Balanced]:
    with Balanced(tmp_path) as site:
        site.start_haproxy()
        yield site


@pytest.mark.parametrize("has_token", [True, False], ids=["token", "no token"])
def test_calls_and_watches_behind_haproxy_survive_paused_leader(site: Balanced, has_token: bool) -> None:
    """The session TTL is so long that the calls would time out if the client waited for the old leader."""
    token = site.admin.add_token("worker", write=["*"]) if has_token else None
    options = {"token": token, "session_ttl": "10m", "timeout": 60, "set_as_default": False}
    with (
        ThreadPoolExecutor() as pool,
        Client(site.balancer, **options) as producer,
        Client(site.balancer, **options) as consumer,
    ):
        variable, changes = Variable("config/x", producer), consumer.watch("config/")
        variable.set(1)
        assert next(changes).value == 1
        item, change = pool.submit(Queue("jobs", client=consumer).get, timeout=60), pool.submit(next, changes)
        assert eventually(lambda: summarize_all(site.admin.statuses())["waiters"] == 1)
        sessions = producer.session_id, consumer.session_id
        site.signal(site.leader(), signal.SIGSTOP)
        variable.set(2)
        Queue("jobs", client=producer).put("job")
        assert (item.result(60), change.result(60).value) == ("job", 2)
        assert (producer.session_id, consumer.session_id) == sessions


def test_operator_commands_work_through_haproxy(site: Balanced, tmp_path: Path) -> None:
    token = site.admin.add_token("operator", admin=True)
    replicas = json.loads(site.command("status", "--json", token=token))["replicas"]
    assert [row["address"] for row in replicas] == [f"{name}@{site.balancer}" for name in NAMES]
    follower = next(name for name in NAMES if name != site.leader())
    site.command("member", "lead", follower, token=token)
    site.command("backup", str(tmp_path / "backup"), token=token)
    assert site.admin.verify().same == NAMES
    site.stop(follower)
    assert [each["name"] for each in site.admin.tokens(timeout=60)] == ["operator"]
    rows = summarize_all(site.admin.statuses())["replicas"]
    assert {row["name"]: row["reachable"] for row in rows} == {name: name != follower for name in NAMES}
