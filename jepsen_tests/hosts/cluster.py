"""The cluster under test: tracks replicas as they join, leave and move, and queries their status."""

import asyncio
import os
import secrets
import time
from collections.abc import Iterable, Sequence
from pathlib import Path
from random import Random
from typing import Any, Final, NamedTuple

from jepsen_tests.hosts.name_server import SERVICE, NameServer, dns_name
from jepsen_tests.hosts.network import RUNNER_ADDRESS, Host, Network
from jepsen_tests.hosts.replica import ROOT, Replica
from jepsen_tests.hosts.small_disks import make_small_disks
from raftcoord import Admin
from raftcoord.admin.observer import RequestRefused, fetch_status
from raftcoord.client.token_source import TOKEN_ENVIRONMENT, TOKEN_FILE_ENVIRONMENT
from raftcoord.local.lifeline import Lifeline
from raftcoord.local.ports import ReservedPort, reserve
from raftcoord.protocol.authentication import Credential
from raftcoord.protocol.authorization import AddToken
from raftcoord.protocol.tokens import SECRET_PRINCIPAL

CLIENT_PORT: Final = 7400
PEER_PORT: Final = 7401
READY_WAIT_S: Final = 60.0
IDEMPOTENCY_KEY_TTL_S: Final = 60.0  # each key is a session, which outlives its HTTP client
EXITS_MAX: Final = 5
_FIRST_GATEWAY_HOST: Final = 201
# Restored clusters share the secret, because their tokens depend on it.
_SECRET: Final = secrets.token_hex(16)
# Small segments and frequent snapshots, so that even a short run exercises both.
_SMALL_LOG_SETTINGS: Final = {"segment_bytes": 64 * 1024, "snapshot_log_entries": 2000}


class BackupRecord(NamedTuple):
    """A backup file, with the monotonic times at which the backup started and finished."""

    path: Path
    started_ns: int
    ended_ns: int


class Cluster:
    """The replicas of a run.

    Args:
        network: None to run all replicas on loopback.
        directory: holds the data directories; deleted after the run.
        logs: the directory for the replicas' logs.
        with_small_disks: give each replica its own small file system, which a fault can fill.

    Attributes:
        replicas: current and joining members, oldest first.
        removed: former members.
        gateways: the processes of the HTTP gateways; see `gateways.py`.
        backups: backups to restore and check after the run.
        redundancy_lock: held during each fault that is marked `one_at_a_time`.
        code, options: the `LaunchOptions` values for new replicas.
    """

    def __init__(
        self,
        count: int,
        network: Network | None,
        directory: Path,
        logs: Path,
        lifeline: Lifeline,
        *,
        options: Sequence[str] = (),
        with_small_disks: bool = False,
        code: Path = ROOT,
    ) -> None:
        self.network = network
        self.directory = directory
        self._logs = logs
        self._lifeline = lifeline
        self.code = code
        self.options = [*options]
        self._with_small_disks = with_small_disks
        self._ports: list[ReservedPort] = []
        self._hosts = self._moves = 0
        self._name_server: NameServer | None = None
        self.redundancy_lock = asyncio.Lock()
        self.backups: list[BackupRecord] = []
        self.removed: list[Replica] = []
        self.gateways: list[Replica] = []
        self.replicas: list[Replica] = []
        for _ in range(count):
            self.replicas.append(self._new_replica())
        self.update_peer_lists()

    @property
    def address(self) -> str:
        """The comma-separated client addresses of all replicas, or the DNS name for all of them."""
        if self._name_server is not None:
            return f"{SERVICE}:{CLIENT_PORT}"
        return ",".join(replica.address for replica in self.replicas)

    @property
    def peers(self) -> dict[str, str]:
        """The peer address of each member, by member name."""
        return {replica.member: replica.peer for replica in self.replicas}

    def add(self, member: str = "") -> Replica:
        """Return a new replica on a new host, configured to join the cluster when it starts.

        Args:
            member: the name of the member that it replaces, if any.
        """
        replica = self._new_replica(member)
        replica.settings["join"] = ",".join(self.peers.values())
        self.replicas.append(replica)
        return replica

    def add_gateway(self) -> None:
        """Add an HTTP gateway on a new host, without starting it."""
        name, number = f"g{len(self.gateways) + 1}", _FIRST_GATEWAY_HOST + len(self.gateways)
        host = Host(name) if self.network is None else self.network.host(name, number)
        settings = {"listen": self._addresses(host, 0)[0]}
        self.gateways.append(
            Replica(host, settings, self.directory, self._logs / f"{name}.log", self._lifeline)
        )

    def remove(self, replica: Replica) -> None:
        """Stop tracking `replica` as a member, and allow its process to exit."""
        replica.allow_exit()
        self.replicas.remove(replica)
        self.removed.append(replica)

    def move(self, replica: Replica, *, with_clients: bool) -> None:
        """Assign a new peer address, and optionally a new client address, from the next start on."""
        self._moves += 1
        client, peer = self._addresses(replica.host, self._moves)
        replica.settings["peers"] = {replica.member: peer}
        if with_clients:
            replica.settings["listen"] = client

    def use_dns(self, cache_s: float) -> None:
        """Make peers and clients find the replicas by name, through a DNS server that caches for `cache_s`.

        Call this before the first start. The runner still queries each replica's status at its IP address.
        """
        self._name_server = NameServer(cache_s)
        self._name_server.install(RUNNER_ADDRESS, self.directory)
        for replica in self.replicas:
            replica.settings["advertise"] = f"{dns_name(replica.name)}:{CLIENT_PORT}"
            replica.settings["peers"] = {replica.member: f"{dns_name(replica.name)}:{PEER_PORT}"}
            self._publish_address(replica)
        self.update_peer_lists()

    def change_address(self, replica: Replica) -> None:
        """Give a stopped replica a new IP address under its old DNS name. Requires `use_dns`."""
        assert self.network is not None
        replica.host = self.network.change_address(replica.name)
        self._publish_address(replica)

    def _publish_address(self, replica: Replica) -> None:
        assert self._name_server is not None
        replica.settings["listen"], replica.settings["peer_listen"] = self._addresses(replica.host, 0)
        self._name_server.publish(replica.name, replica.host.address)

    def update_peer_lists(self) -> None:
        """Put the current peer addresses into every replica's settings."""
        for replica in self.replicas:
            replica.settings["peers"] = {**self.peers, replica.member: replica.peer}
            if "join" in replica.settings:
                others = [other.peer for other in self.replicas if other is not replica]
                replica.settings["join"] = ",".join(others)

    def _new_replica(self, member: str = "") -> Replica:
        self._hosts += 1
        name = f"n{self._hosts}"
        host = Host(name) if self.network is None else self.network.host(name, self._hosts)
        client, peer = self._addresses(host, 0)
        [small_disk] = make_small_disks([name]) if self.network and self._with_small_disks else [None]
        settings = {
            "name": member or name,
            "data_dir": str((self.directory if small_disk is None else small_disk.path) / name),
            "listen": client,
            "ops_listen": "",
            "secret": _SECRET,
            **_SMALL_LOG_SETTINGS,
            "peers": {member or name: peer},
        }
        replica = Replica(
            host, settings, self.directory, self._logs / f"{name}.log", self._lifeline, small_disk
        )
        replica.launch.code, replica.launch.options = self.code, [*self.options]
        replica.launch.observe = _observe
        return replica

    def _addresses(self, host: Host, move: int) -> tuple[str, str]:
        """Return a client address and a peer address that the run has not used before."""
        if self.network is None:
            ports = reserve([0, 0])
            self._ports += ports
            return ports[0].address, ports[1].address
        return f"{host.address}:{CLIENT_PORT + 2 * move}", f"{host.address}:{PEER_PORT + 2 * move}"

    def issue_tokens(self, clients: Iterable[str]) -> None:
        """Create access tokens for this process and each client. A cluster on a network requires them."""
        admin = Admin(self.address, secret=_SECRET)
        if all(_version_at(replica.address) >= AddToken.since for replica in self.replicas):
            os.environ[TOKEN_ENVIRONMENT] = admin.add_token("tests", write=["*"], admin=True)
            for client in clients:
                self.write_token_file(client, admin.add_token(client, write=["*"]))

    def write_token_file(self, client: str, token: str) -> None:
        """Replace a client's token file. The client reads it on its next connection."""
        temp_file = self.directory / f"{client}.new"
        temp_file.write_text(token, encoding="utf-8")
        temp_file.rename(self._token_file(client))

    def environment_for(self, client: str) -> dict[str, str]:
        """Return a client's environment variables, which point to its token file if it has one."""
        file = self._token_file(client)
        if not file.exists():
            return {**os.environ}
        others = {name: text for name, text in os.environ.items() if name != TOKEN_ENVIRONMENT}
        return {**others, TOKEN_FILE_ENVIRONMENT: str(file)}

    def _token_file(self, client: str) -> Path:
        return self.directory / f"{client}.token"

    async def statuses(self) -> dict[str, dict[str, Any]]:
        """Return the status of each reachable replica, by name."""
        replicas = list(self.replicas)  # another nemesis may change the membership meanwhile
        responses = await asyncio.gather(*(replica.status() for replica in replicas))
        return {
            replica.name: response
            for replica, response in zip(replicas, responses, strict=True)
            if response is not None
        }

    async def leader(self) -> Replica | None:
        """Return the leader of the highest term if it is ready to serve, else None."""
        statuses = await self.statuses()
        newest = max((status["term"] for status in statuses.values()), default=0)
        for replica in self.replicas:
            status = statuses.get(replica.name)
            if status and status["role"] == "leader" and status["ready"] and status["term"] == newest:
                return replica
        return None

    async def leader_first(self, rng: Random) -> list[Replica]:
        """Return all replicas in random order, with the leader first."""
        leader = await self.leader()
        others = rng.sample(self.replicas, len(self.replicas))
        if leader is not None:
            others.remove(leader)
            others.insert(0, leader)
        return others

    def is_membership_stable(self, status: dict[str, Any]) -> bool:
        """Whether `status` shows the expected number of members, all voters, and no pending change."""
        if "standing" not in status:
            return True  # other stores do not report their membership
        standings = [status["standing"], *(peer["standing"] for peer in status["peers"])]
        return standings == ["voter"] * len(self.replicas) and not status["expected"]

    async def heal(self, *, without_sessions: bool = False) -> None:
        """Start and resume all replicas, and wait until all are voters and have applied the same log.

        Args:
            without_sessions: also wait until all sessions have ended, which frees what killed clients held.

        Raises:
            TimeoutError: the replicas did not converge in time, or keep crashing.
        """
        deadline, exits = time.monotonic() + READY_WAIT_S + IDEMPOTENCY_KEY_TTL_S * without_sessions, 0
        while True:
            for replica in self.replicas:
                exits += replica.poll_exit()
                if exits > EXITS_MAX:
                    raise TimeoutError(f"{replica.name} keeps crashing")
                replica.resume()
                replica.start()
            statuses = await self.statuses()
            is_healthy = len(statuses) == len(self.replicas) and _have_converged(statuses.values())
            is_healthy = is_healthy and all(self.is_membership_stable(status) for status in statuses.values())
            sessions = sum(status["sessions"] for status in statuses.values())
            if is_healthy and await self.leader() and not (without_sessions and sessions):
                return
            if time.monotonic() > deadline:
                raise TimeoutError(f"the replicas did not converge: {_summary(statuses)}")
            await asyncio.sleep(0.2)

    def crashes(self) -> list[str]:
        """Return a message for each unexpected exit of a replica or gateway."""
        return [
            f"{replica.name} exited unexpectedly with code {code}"
            for replica in (*self.replicas, *self.removed, *self.gateways)
            for code in replica.crashes
        ]

    def close(self) -> None:
        """Kill all replicas and gateways, and release their ports."""
        for replica in (*self.replicas, *self.removed, *self.gateways):
            replica.kill()
        for port in self._ports:
            port.close()


def _observe(address: str, timeout_s: float) -> dict[str, Any]:
    """Fetch a replica's status, authenticating with the cluster secret if the replica requires it."""
    try:
        return fetch_status(address, timeout_s)
    except RequestRefused:
        return fetch_status(address, timeout_s, credential=Credential(SECRET_PRINCIPAL, _SECRET.encode()))


def _version_at(address: str) -> int:
    """Wait until the replica at `address` is ready, and return the cluster version that it reports."""
    deadline = time.monotonic() + READY_WAIT_S
    while not (status := _observe(address, READY_WAIT_S))["ready"] and time.monotonic() < deadline:
        time.sleep(0.05)
    return int(status["cluster_version"])


def _have_converged(statuses: Iterable[dict[str, Any]]) -> bool:
    positions = {
        (status["leader"], status["term"], status[index])
        for status in statuses
        for index in ("last_index", "applied_index")
    }
    return len(positions) == 1


def _summary(statuses: dict[str, dict[str, Any]]) -> str:
    keys = ("role", "term", "leader", "last_index", "applied_index", "sessions", "standing", "expected")
    return "; ".join(
        f"{name} " + " ".join(f"{key}={one.get(key)}" for key in keys) for name, one in statuses.items()
    )
