"""Replica processes with company certificates, each of which can restart with or without `tls_client_ca`."""

import json
import secrets
import subprocess
import sys

from raftcoord import Admin
from raftcoord.admin.observer import ObserveError
from tests.support.company_ca import Company
from tests.support.loopback import free_addresses
from tests.support.waiting import eventually

WAIT_S = 120
CLI = (sys.executable, "-m", "raftcoord.cli")


class GatedCluster:
    """Starts the replicas on entry. `token` then has every permission."""

    def __init__(self, company: Company, count: int, *, is_gated: bool) -> None:
        self.company, self._is_gated = company, is_gated
        self.secret = secrets.token_hex(32)
        self.addresses, self._peers, self.ops_addresses = (free_addresses(count) for _ in range(3))
        self.address = ",".join(self.addresses)
        self.admin = Admin(self.address, secret=self.secret, client_cert=company.server["tls_cert"])
        self._processes: dict[int, subprocess.Popen] = {}

    def __enter__(self) -> GatedCluster:
        try:
            for index in range(len(self.addresses)):
                self.start(index, is_gated=self._is_gated)
            self.wait_ready()
            self.token = self.admin.add_token("app", write=["*"], admin=True, timeout=WAIT_S)
        except BaseException:
            self.__exit__()
            raise
        return self

    def __exit__(self, *error) -> None:
        for index in self._processes:
            self.kill(index)

    def config_file(self, index: int):
        return self.company.directory / f"r{index}.toml"

    def start(self, index: int, *, is_gated: bool) -> None:
        directory = self.company.directory
        settings = {
            "name": f"r{index}",
            "data_dir": str(directory / f"r{index}"),
            "listen": self.addresses[index],
            "ops_listen": self.ops_addresses[index],
            "peers": ",".join(f"r{number}={address}" for number, address in enumerate(self._peers)),
            "secret": self.secret,
            "bootstrap": "auto",
            "segment_bytes": 1024 * 1024,
            "tls_ca": str(directory / "root.crt"),
            **(self.company.gated if is_gated else self.company.server),
        }
        lines = (f"{name} = {json.dumps(value)}\n" for name, value in settings.items())
        self.config_file(index).write_text("".join(lines))
        command = [sys.executable, "-m", "raftcoord.server", "--config", self.config_file(index)]
        with (directory / f"r{index}.log").open("ab") as log:
            self._processes[index] = subprocess.Popen(command, stdout=log, stderr=log)

    def kill(self, index: int) -> None:
        self._processes[index].kill()
        self._processes[index].wait()

    def roll(self, *, is_gated: bool) -> None:
        """Do a rolling restart."""
        for index, process in list(self._processes.items()):
            process.terminate()
            assert process.wait(WAIT_S) == 0
            self.start(index, is_gated=is_gated)
            self.wait_ready()

    def wait_ready(self) -> int:
        """Wait until every replica follows one leader and has caught up, and return the leader's index."""

        def has_leader():
            statuses = self.admin.statuses()
            if any(isinstance(each, ObserveError) for each in statuses.values()):
                return False
            leaders[:] = {each["leader_address"] for each in statuses.values()}
            if len(leaders) != 1 or leaders[0] not in statuses:
                return False
            leader = statuses[leaders[0]]
            return leader["ready"] and all(
                each["commit_index"] >= leader["commit_index"] - 5 for each in statuses.values()
            )

        leaders: list[str] = []
        assert eventually(has_leader, WAIT_S), self.admin.statuses()
        return self.addresses.index(leaders[0])
