"""Lock holders of every kind, while client certificates are turned on and renewed, and the leader is killed.

The Go and Node holders are the samples in the TLS guide. `make certificate-drill` repeats the drill.
"""

import contextlib
import json
import os
import shutil
import signal
import subprocess
import sys
import time
from pathlib import Path

import pytest

from raftcoord import Admin, CertificateError, Client, Lock
from raftcoord.runtime.tls import RELOAD_INTERVAL_S
from tests.conformance.drivers import CLIENTS, build_typescript
from tests.manual.pages import blocks_of
from tests.support.company_ca import CLIENT_AUTH, SERVER_AUTH, Company, Issued, flags_of, install
from tests.support.gated_cluster import CLI, WAIT_S, GatedCluster
from tests.support.gateway_process import GatewayProcess
from tests.support.loopback import free_addresses
from tests.support.waiting import eventually

pytestmark = [pytest.mark.slow, pytest.mark.sampled]

GUIDES = (CLIENTS / "go/README.md", CLIENTS / "typescript/README.md")
PYTHON_KINDS = ("python", "dask", "celery")
TTL_S = 10  # every holder's default


@pytest.fixture(scope="module")
def commands(tmp_path_factory):
    """The command of each holder, by the name of its lock."""
    if missing := [program for program in ("go", "node", "npm") if shutil.which(program) is None]:
        pytest.skip(f"needs {' and '.join(missing)}")
    samples = {block.title: block.text for guide in GUIDES for block in blocks_of(guide.read_text("utf-8"))}
    go, node = tmp_path_factory.mktemp("go"), tmp_path_factory.mktemp("node")
    (go / "main.go").write_text(samples["main.go"])
    (go / "go.mod").write_text(
        f'module holder\ngo 1.19\nrequire raftcoord v0.0.0\nreplace raftcoord => "{CLIENTS / "go"}"\n'
    )
    subprocess.run(["go", "build", "-buildvcs=false"], cwd=go, check=True)
    build_typescript(node)
    flags = "--ignore-scripts", "--no-audit", "--no-fund", "--prefer-offline"
    subprocess.run(["npm", "install", *flags, "undici@8.14.1"], cwd=node, check=True)
    package = shutil.copytree(node / "src", node / "node_modules/raftcoord")
    (package / "package.json").write_text(json.dumps({"type": "module", "exports": "./index.js"}))
    (node / "main.mjs").write_text(samples["main.mjs"])
    script = Path(__file__).with_name("certificate_holders.py")
    return {
        **{kind: [sys.executable, script, kind] for kind in PYTHON_KINDS},
        "shell": [*CLI, "lock", "shell", "--", "sh", "-c", "until [ -e stop ]; do sleep 0.1; done"],
        "go": [go / "holder"],
        "node": ["node", node / "main.mjs"],
    }


class Site:
    """Three replicas and two gateways, which start without the gate, and the files that all clients share."""

    def __init__(self, directory: Path, stack: contextlib.ExitStack) -> None:
        self.directory, self._stack = directory, stack
        self.company = Company(directory)
        self._issuing = self.company.issuing
        self._renew_client_files()
        shutil.copy(self.company.root_file, directory / "ca.crt")
        self.cluster = stack.enter_context(GatedCluster(self.company, 3, is_gated=False))
        self._listen = free_addresses(2)
        self._files = {
            "RAFTCOORD_CLIENT_CERT": str(directory / "app.crt"),
            "RAFTCOORD_CLIENT_KEY": str(directory / "app.key"),
            "RAFTCOORD_SERVER_CA": self.company.root_file,
        }
        self.gateways = [self._start_gateway(address, is_gated=False) for address in self._listen]

    def _start_gateway(self, address: str, *, is_gated: bool) -> GatewayProcess:
        flags = flags_of(self.company.gated if is_gated else self.company.server)
        gateway = GatewayProcess(self.cluster.address, f"--listen={address}", *flags, environment=self._files)
        gateway.token, gateway.tls = self.cluster.token, self.company.context()
        return self._stack.enter_context(gateway)

    def roll_gateways(self, *, is_gated: bool) -> None:
        for index, address in enumerate(self._listen):
            assert self.gateways[index].stop() == 0
            self.gateways[index] = self._start_gateway(address, is_gated=is_gated)

    def start_holder(self, name: str, command: list) -> subprocess.Popen:
        environment = {
            **os.environ,
            **self._files,
            "RAFTCOORD_ADDRESS": self.cluster.address,
            "RAFTCOORD_TOKEN": self.cluster.token,
            "RAFTCOORD_HTTP_URLS": ",".join(gateway.url for gateway in self.gateways),
        }
        with (self.directory / f"{name}.log").open("wb") as log:
            process = subprocess.Popen(
                command, cwd=self.directory, env=environment, stdout=log, stderr=log, start_new_session=True
            )
        self._stack.callback(end_group, process)
        return process

    def renew(self, name: str, meanwhile=lambda: None) -> None:
        """Move all certificates to a new issuing CA, so that a client that kept its old files is refused."""
        old, self._issuing = self._issuing, Issued(name, self.company.root)
        trusted = Path(self.company.client_ca_file)
        install(trusted, old.pem + self._issuing.pem)
        time.sleep(RELOAD_INTERVAL_S)
        Issued("server", self._issuing, SERVER_AUTH, CLIENT_AUTH, left_days=1).write(
            self.directory / "server.pem"
        )
        self._renew_client_files(meanwhile)
        install(trusted, self._issuing.pem)
        time.sleep(RELOAD_INTERVAL_S)

    def _renew_client_files(self, meanwhile=lambda: None) -> None:
        own = Issued("app", self._issuing, CLIENT_AUTH, left_days=1)
        install(self.directory / "app.key", own.key_pem)
        meanwhile()
        install(self.directory / "app.crt", own.chain)

    def admits_without_certificate(self) -> set[bool]:
        """Return whether the replicas and the gateways admit a client that has only a token."""
        statuses = Admin(self.cluster.address, token=self.cluster.token).statuses(WAIT_S)
        assert len(statuses) == 3
        replies = [gateway.post("variable/get", {"name": "x"}) for gateway in self.gateways]
        return {isinstance(each, dict) for each in statuses.values()} | {
            each.status != 401 for each in replies
        }


def end_group(process: subprocess.Popen) -> None:
    with contextlib.suppress(ProcessLookupError):
        os.killpg(process.pid, signal.SIGKILL)
    process.wait()


@pytest.mark.parametrize("repetition", range(int(os.environ.get("RAFTCOORD_TEST_DRILLS", "1"))))
def test_holders_keep_their_locks_through_certificate_rollout_and_renewals(commands, tmp_path, repetition):
    def logs():
        return {name: (tmp_path / f"{name}.log").read_text()[-2000:] for name in commands}

    def held():
        """No holder acquires twice, so a lock that is held has never been lost."""
        with Client(cluster.address, token=cluster.token, client_cert=site.company.server["tls_cert"]):
            return {name for name in commands if Lock(name).locked()}

    with contextlib.ExitStack() as stack:
        site = Site(tmp_path, stack)
        cluster = site.cluster
        holders = {name: site.start_holder(name, command) for name, command in commands.items()}
        assert eventually(lambda: held() == commands.keys(), WAIT_S), logs()
        assert site.admits_without_certificate() == {True}

        cluster.roll(is_gated=True)
        site.roll_gateways(is_gated=True)
        assert site.admits_without_certificate() == {False}
        first_files = shutil.copy(site.company.client_file, tmp_path / "first.pem")

        site.renew("second", meanwhile=lambda: cluster.admin.transfer_leadership(timeout=WAIT_S))
        site.roll_gateways(is_gated=True)
        site.renew("third")
        leader = cluster.wait_ready()
        cluster.kill(leader)
        cluster.start(leader, is_gated=True)
        site.roll_gateways(is_gated=True)
        cluster.wait_ready()
        cluster.roll(is_gated=True)  # no standby connection with an earlier certificate is left
        time.sleep(TTL_S + 1)
        assert held() == commands.keys(), logs()
        with pytest.raises(CertificateError):
            Admin(cluster.address, token=cluster.token, client_cert=first_files).tokens()

        cluster.roll(is_gated=False)
        site.roll_gateways(is_gated=False)
        assert site.admits_without_certificate() == {True}
        assert held() == commands.keys(), logs()

        (tmp_path / "stop").touch()
        for name in ("go", "node"):
            holders[name].terminate()
        assert [holders[name].wait(WAIT_S) for name in ("shell", "go", "node")] == [0, 0, 0], logs()
        assert eventually(lambda: all((tmp_path / f"{kind}.done").exists() for kind in PYTHON_KINDS)), logs()
        assert held() == set()
