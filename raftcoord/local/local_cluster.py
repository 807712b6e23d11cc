"""A cluster on this machine: real replica processes on loopback, for users, demos and tests.

This module starts processes, sends them signals and asks for their status. `replica_process.py` runs one
process; `lifeline.py` cleans up after a killed owner.

Invariants:
  1. After `close`, and after any end of the owner, no process, port or temporary folder remains.
  2. A replica keeps its ports and its data over `kill`, `stop` and `restart`.
  3. A process that is forked from the owner cannot control the cluster: `close` does nothing there.
"""

from __future__ import annotations

import atexit
import logging
import os
import secrets
import sys
import threading
import time
from collections.abc import Callable, Iterator
from typing import Any, Final, Self, TypeVar

from raftcoord.admin.clusters import find_leader
from raftcoord.admin.observer import ObserveError, RequestRefused, fetch_status
from raftcoord.local.cluster_directory import ClusterDirectory, ClusterSettings, DirectoryError
from raftcoord.local.lifeline import Lifeline
from raftcoord.local.ports import ReservedPort, reserve
from raftcoord.local.replica_process import STOP_WAIT_S, ProcessState, ReplicaProcess
from raftcoord.local.toml_text import toml_text
from raftcoord.protocol.authentication import Credential
from raftcoord.protocol.errors import Code
from raftcoord.protocol.public import public
from raftcoord.protocol.tokens import SECRET_PRINCIPAL

logger = logging.getLogger(__name__)
_T = TypeVar("_T")

REPLICAS_MAX: Final = 9
READY_WAIT_S: Final = 30.0
POLL_INTERVAL_S: Final = 0.02
OBSERVE_TIMEOUT_S: Final = 0.5
LOG_TAIL_LINES: Final = 15
_RESERVED_SETTINGS: Final = frozenset(
    {"name", "data_dir", "listen", "advertise", "peers", "peer_listen", "secret"}
)

_clusters: set[LocalCluster] = set()


@public("raftcoord")
class LocalClusterError(RuntimeError):
    """A replica did not start or ended by itself, or the cluster cannot be used in this way.

    Cause: The text says why, and has the last lines of the replica's log.

    Cure: Do what the text says, and make a new `LocalCluster`.
    """


@public("raftcoord")
class LocalCluster:
    """Replica processes on 127.0.0.1 that form one cluster; the constructor returns when it serves.

    Args:
        replicas: how many; an odd number from 1 to 9 makes sense.
        data_dir: the folder that keeps the data between runs; None for a temporary one.
        port: the client port of the first replica, the others follow; 0 for any.
        port_preferred: the same, but other ports do as well if these are in use; kept data has its own.
        options: settings of the server for every replica, e.g. `heartbeat_ms=50`.

    Raises:
        LocalClusterError: the cluster did not start; the message ends with the log of the replica.
        TypeError, ValueError: an argument is wrong.
    """

    def __init__(
        self,
        replicas: int = 3,
        data_dir: str | os.PathLike[str] | None = None,
        *,
        port: int = 0,
        port_preferred: int = 0,
        **options: Any,
    ) -> None:
        _reject_on_windows()
        if not 1 <= replicas <= REPLICAS_MAX:
            raise ValueError(f"replicas must be from 1 to {REPLICAS_MAX}, not {replicas}")
        if reserved := _RESERVED_SETTINGS & options.keys():
            raise TypeError(f"LocalCluster chooses {', '.join(sorted(reserved))} itself: leave it out")
        self._count = replicas
        self._closed = False
        self._lock = threading.RLock()
        self._client_ports: list[ReservedPort] = []
        self._peer_ports: list[ReservedPort] = []
        self._processes: list[ReplicaProcess] = []
        self._lifeline: Lifeline | None = None
        self._directory = ClusterDirectory(data_dir)
        self._secret = ""
        _clusters.add(self)
        try:
            self._start(port, port_preferred, options)
            self.wait_ready()
        except BaseException as error:
            self.close()
            if isinstance(error, DirectoryError | OSError):
                raise LocalClusterError(str(error)) from error
            raise

    def __repr__(self) -> str:
        states = ",".join(process.state.value for process in self._processes)
        return f"<LocalCluster {'closed' if self._closed else self.address} replicas={states}>"

    def __enter__(self) -> Self:
        return self

    def __exit__(self, *error: object) -> None:
        self.close()

    @property
    def replicas(self) -> int:
        """The number of replicas, running or not."""
        return self._count

    @property
    def addresses(self) -> list[str]:
        """The client address "host:port" of every replica, by index."""
        return [port.address for port in self._client_ports]

    @property
    def address(self) -> str:
        """All client addresses, separated by commas, for `Client`."""
        return ",".join(self.addresses)

    @property
    def secret(self) -> str:
        """What the replicas share. `Admin(cluster.address, secret=cluster.secret)` may do everything."""
        return self._secret

    def state(self, index: int) -> ProcessState:
        """Return whether the process of a replica is running, paused or down."""
        return self._process(index).state

    def pid(self, index: int) -> int | None:
        """Return the process id of a replica, None while it is down."""
        return self._process(index).pid

    def exit_code(self, index: int) -> int | None:
        """Return the exit code of a replica that ended by itself (negative: a signal), else None."""
        return self._process(index).exit_code

    def logs(self, index: int, lines: int = 50) -> str:
        """Return the last lines of a replica's log."""
        return self._process(index).log_tail(lines)

    def status(self, index: int, timeout: float = OBSERVE_TIMEOUT_S) -> dict[str, Any]:
        """Return the status of one replica. Raises ObserveError (an OSError) if it does not answer."""
        self._process(index)
        status = self._fetch_status(index, timeout)
        if status.get("peer_address") != self._peer_ports[index].address:
            raise ObserveError(f"{self.addresses[index]}: a replica of another cluster answers there")
        return status

    def _fetch_status(self, index: int, timeout: float) -> dict[str, Any]:
        try:
            return fetch_status(self.addresses[index], timeout)
        except RequestRefused as refusal:
            if refusal.code != Code.UNAUTHENTICATED:
                raise
        credential = Credential(SECRET_PRINCIPAL, self._secret.encode())  # the cluster has tokens
        return fetch_status(self.addresses[index], timeout, credential=credential)

    def statuses(self) -> dict[int, dict[str, Any]]:
        """Return the status of every running replica that answers."""
        return dict(self._iter_statuses())

    def leader(self, timeout: float = 10.0) -> int:
        """Return the index of the replica that leads and serves; wait up to `timeout` seconds for one.

        Raises:
            LocalClusterError: that timed out.
        """
        return self._poll(lambda: find_leader(self.statuses()), timeout, "no leader")

    def wait_ready(self, timeout: float = READY_WAIT_S) -> None:
        """Wait until one replica leads and every running one follows it.

        Raises:
            LocalClusterError: that took longer than `timeout` seconds, or a replica ended by itself.
        """
        self._poll(self._agreed_leader, timeout, "not ready")

    def kill(self, index: int) -> None:
        """Kill a replica (SIGKILL), and return when it has ended. Its data stays."""
        with self._lock:
            self._process(index).kill()

    def stop(self, index: int, timeout: float = STOP_WAIT_S) -> None:
        """Ask a replica to stop (SIGTERM), and return when it has ended; kill it after `timeout` seconds."""
        with self._lock:
            process = self._process(index)
            process.terminate()
            if not process.wait_stopped(timeout):
                logger.warning("replica_killed name=%s stop_timeout_s=%g", process.name, timeout)

    def pause(self, index: int) -> None:
        """Pause a replica (SIGSTOP) until `resume`; its connections stay open and silent."""
        with self._lock:
            self._process(index).pause()

    def resume(self, index: int) -> None:
        """Resume a paused replica (SIGCONT)."""
        with self._lock:
            self._process(index).resume()

    def restart(self, index: int, *, wait: bool = True) -> None:
        """Start a replica again on its data and ports; stop it first if it runs.

        Args:
            wait: whether to return only when it answers.

        Raises:
            LocalClusterError: it ended by itself or does not answer.
        """
        with self._lock:
            self.stop(index)
            self._process(index).start()
        if wait:
            self._poll(lambda: self._try_status(index), READY_WAIT_S, f"replica {index} does not answer")

    def heal(self) -> None:
        """Resume paused replicas, restart those that are down, and wait until all follow one leader.

        Raises:
            LocalClusterError: that did not happen in time.
        """
        with self._lock:
            for index in range(self._count):
                self.resume(index)
                if self.state(index) is ProcessState.DOWN:
                    self._process(index).start()
        self.wait_ready()

    def close(self) -> None:
        """End all replicas, and free the ports and the temporary folder. May be called more than once.

        Ctrl-C ends only the wait for replicas that stop in an orderly way: they are killed then.
        """
        with self._lock:
            if self not in _clusters:
                return
            self._closed = True
            try:
                self._stop_processes()
            finally:
                self._release()

    def _start(self, first_port: int, port_preferred: int, options: dict[str, Any]) -> None:
        self._directory.claim()
        self._lifeline = Lifeline(
            self._directory.path if self._directory.temporary else None,
            shared_fd=self._directory.lock_descriptor,
        )
        self._directory.create()
        saved = None if self._directory.temporary else self._directory.load()
        if saved and len(saved.client_ports) != self._count:
            raise DirectoryError(
                f"{self._directory.path} holds {len(saved.client_ports)} replicas, not {self._count}"
            )
        self._secret = secret = saved.secret if saved else secrets.token_hex(16)
        any_ports = [0] * self._count
        if first_port:
            self._client_ports = reserve(range(first_port, first_port + self._count))
        else:
            preferred = [port_preferred + i for i in range(self._count)] if port_preferred else any_ports
            self._client_ports = self._reserve(saved.client_ports if saved else preferred, any_ports)
        self._peer_ports = self._reserve(saved.peer_ports if saved else any_ports, any_ports)
        self._directory.save(
            ClusterSettings(
                secret=secret,
                client_ports=[port.port for port in self._client_ports],
                peer_ports=[port.port for port in self._peer_ports],
            )
        )
        names = [f"replica-{index}" for index in range(self._count)]
        peers = dict(zip(names, (port.address for port in self._peer_ports), strict=True))
        for name, port in zip(names, self._client_ports, strict=True):
            directory = self._directory.path / name
            config: dict[str, Any] = {
                "name": name,
                "data_dir": str(directory / "data"),
                "listen": port.address,
            }
            config |= {"ops_listen": "", "secret": secret, "found": True, **options, "peers": peers}
            self._processes.append(ReplicaProcess(name, directory, toml_text(config), self._lifeline))
        for process in self._processes:
            process.start()

    def _reserve(self, preferred: list[int], others: list[int]) -> list[ReservedPort]:
        """Reserve the preferred ports, or others if one of them is in use."""
        try:
            return reserve(preferred)
        except OSError:
            logger.info("ports_changed reason=%s", "in use by others")
            return reserve(others)

    def _process(self, index: int) -> ReplicaProcess:
        if self._closed:
            raise LocalClusterError("this cluster is closed, or belongs to another process")
        if not 0 <= index < self._count:
            raise IndexError(f"there is no replica {index}: the {self._count} replicas count from 0")
        return self._processes[index]

    def _iter_statuses(self) -> Iterator[tuple[int, dict[str, Any]]]:
        for index in range(self._count):
            if self.state(index) is ProcessState.RUNNING:
                try:
                    yield index, self.status(index)
                except ObserveError:
                    continue

    def _try_status(self, index: int) -> dict[str, Any] | None:
        self._raise_if_exited()
        try:
            return self.status(index)
        except ObserveError:
            return None

    def _agreed_leader(self) -> int | None:
        self._raise_if_exited()
        statuses = self.statuses()
        leader = find_leader(statuses)
        running = sum(self.state(index) is ProcessState.RUNNING for index in range(self._count))
        if leader is None or len(statuses) < running:
            return None
        name = statuses[leader]["name"]
        return leader if all(status["leader"] == name for status in statuses.values()) else None

    def _raise_if_exited(self) -> None:
        for index, process in enumerate(self._processes):
            if process.exit_code is not None:
                raise LocalClusterError(
                    f"replica {index} ended with exit code {process.exit_code}{self._tail(index)}"
                )

    def _poll(self, attempt: Callable[[], _T | None], timeout_s: float, failure: str) -> _T:
        deadline = time.monotonic() + timeout_s
        while (result := attempt()) is None:
            if time.monotonic() > deadline:
                tails = "".join(self._tail(index) for index in range(self._count))
                raise LocalClusterError(f"{failure} within {timeout_s:g} s: {self!r}{tails}")
            time.sleep(POLL_INTERVAL_S)
        return result

    def _tail(self, index: int) -> str:
        process = self._processes[index]
        text = process.log_tail(LOG_TAIL_LINES) or "(nothing)"
        return f"\n--- {process.name} is {process.state.value} and wrote last:\n{text}"

    def _stop_processes(self) -> None:
        # Data in a temporary folder is lost anyway; only kept data needs an orderly end.
        if not self._directory.temporary:
            for process in self._processes:
                process.terminate()
            deadline = time.monotonic() + STOP_WAIT_S
            for process in self._processes:
                process.wait_stopped(max(0.0, deadline - time.monotonic()))

    def _release(self) -> None:
        """Kill what still runs and free everything. If that is interrupted, the next `close` repeats it."""
        for process in self._processes:
            process.kill()
        self._directory.remove()
        if self._lifeline is not None:
            self._lifeline.close()
        for port in (*self._client_ports, *self._peer_ports):
            port.close()
        self._directory.close()
        _clusters.discard(self)

    def _abandon(self) -> None:
        """Forget the cluster in a forked child, because the parent owns it."""
        self._closed = True
        self._lock = threading.RLock()
        for process in self._processes:
            process.abandon()
        for port in (*self._client_ports, *self._peer_ports):
            port.close()
        self._directory.close()


def _reject_on_windows() -> None:
    if sys.platform == "win32":
        raise LocalClusterError(
            "replicas run on Linux and macOS: start them there, or in WSL or Docker, and connect with "
            "Client('HOST:PORT') or RAFTCOORD_ADDRESS"
        )


def _close_all() -> None:
    for cluster in list(_clusters):
        cluster.close()


def _abandon_all() -> None:
    for cluster in list(_clusters):
        cluster._abandon()
    _clusters.clear()


atexit.register(_close_all)
if hasattr(os, "register_at_fork"):
    os.register_at_fork(after_in_child=_abandon_all)
