"""The states that published releases write, on real processes that run the releases' own code.

The directories then move to the simulated world with their addresses and paths unchanged, and can move back.
"""

import atexit
import contextlib
import functools
import os
import shutil
import subprocess
import sys
import tempfile
from collections.abc import Callable, Iterator, Mapping
from dataclasses import replace
from pathlib import Path
from typing import Any, Final

from jepsen_tests.releases import EARLIER, bootstrap_settings, unpack
from raftcoord import Client, Variable
from raftcoord.admin.observer import ReplicaConnection
from raftcoord.local.toml_text import toml_text
from raftcoord.runtime import RealDisk
from raftcoord.testing.world.hosts import SimServerConfig
from tests.disk_faults.disk_sweep.cluster import (
    SEGMENT_BYTES,
    Site,
    State,
    Synced,
    any_cluster_version,
    running,
    value_of,
)
from tests.disk_faults.disk_sweep.directory import (
    Files,
    batches,
    identity_of,
    promises_by_batch,
    read_directory,
    synced_batch,
    write_directory,
)
from tests.disk_faults.disk_sweep.faults import Fault
from tests.disk_faults.disk_sweep.states import write_without_stale
from tests.support.loopback import free_addresses
from tests.support.waiting import eventually

RELEASES: Final = EARLIER
FIRST_RELEASE: Final = RELEASES[0]  # has neither `synced` nor healing
# These write `synced` only when idle. In later releases a missing file is a fault, which `idle` trials cover.
LATE_SYNCED: Final = ("0.2.0", "0.3.0", "0.4.0")
_NAMES: Final = ("r1", "r2", "r3")
_SETTINGS: Final = {"ops_listen": "", "segment_bytes": SEGMENT_BYTES, "snapshot_log_entries": 100}
_SEED: Final = 2


@functools.cache
def _scratch() -> Path:
    path = Path(tempfile.mkdtemp(prefix="disk-sweep-")).resolve()
    atexit.register(shutil.rmtree, path, ignore_errors=True)  # pytest may have removed its parent
    return path


class Deployment:
    """Replica processes of one published release."""

    def __init__(self, release: str, sites: Mapping[str, Site]) -> None:
        self._code, self._sites = unpack(release, _scratch()), sites
        self._settings = {**_SETTINGS, **bootstrap_settings(release)}
        self._processes: dict[str, subprocess.Popen[bytes]] = {}
        self._output = _scratch() / f"{release}.log"

    def files(self, name: str) -> Files:
        return read_directory(Path(self._sites[name].config.data_dir))

    def put(self, name: str, files: Files) -> None:
        data_dir = Path(self._sites[name].config.data_dir)
        shutil.rmtree(data_dir, ignore_errors=True)
        write_directory(data_dir, files)

    def start(self, name: str, *, copies: Path | None = None) -> None:
        """Start a replica. With `copies`, save its directory there after each step."""
        config = self._sites[name].config
        path = Path(f"{config.data_dir}.toml")
        own = {"name": name, "data_dir": config.data_dir, "listen": config.listen}
        path.write_text(toml_text({**own, **self._settings, "peers": config.peers}))
        recorder = [str(Path(__file__).with_name("record_steps.py")), config.data_dir, str(copies)]
        with self._output.open("ab") as output:
            self._processes[name] = subprocess.Popen(
                [
                    sys.executable,
                    "-P",
                    *(recorder if copies else ["-m", "raftcoord.server"]),
                    "--config",
                    path,
                ],
                env={**os.environ, "PYTHONPATH": str(self._code)},
                stdout=output,
                stderr=output,
            )

    def kill(self, *names: str) -> None:
        for name in names or list(self._processes):
            process = self._processes.pop(name)
            process.kill()
            process.wait()

    def status(self, name: str) -> dict[str, Any]:
        """Return a replica's status, which is empty if the replica does not respond."""
        try:
            # `fetch_status` refuses the oldest releases.
            with ReplicaConnection(self._sites[name].config.listen, 5, None) as connection:
                return dict(connection.ask("status", timeout_s=5))
        except OSError:
            return {}

    def wait_until(self, condition: Callable[[], object]) -> None:
        def has_exited() -> bool:
            return any(process.poll() is not None for process in self._processes.values())

        is_in_time = eventually(lambda: has_exited() or bool(condition()))
        assert is_in_time, self._output.read_text()[-3000:]
        assert not has_exited(), self._output.read_text()[-3000:]

    def settle(self) -> str:
        """Wait until every running replica is a voter that has the whole log, and return the leader."""
        statuses: list[dict[str, Any]] = []

        def is_whole() -> bool:
            statuses[:] = map(self.status, self._processes)
            views = {
                (each.get("leader"), each.get("applied_index"), each.get("standing")) for each in statuses
            }
            leader, applied_index, standing = views.pop()
            is_applied = all(each.get("last_index") == applied_index for each in statuses)
            return not views and leader in self._processes and standing == "voter" and is_applied

        self.wait_until(is_whole)
        return statuses[0]["leader"]

    @contextlib.contextmanager
    def client(self) -> Iterator[Client]:
        addresses = [self._sites[name].config.listen for name in self._processes]
        with any_cluster_version(), Client(addresses, set_as_default=False) as client:
            yield client


@contextlib.contextmanager
def deployed(release: str, sites: Mapping[str, Site]) -> Iterator[Deployment]:
    deployment = Deployment(release, sites)
    try:
        yield deployment
    finally:
        deployment.kill()


def _new_sites(release: str) -> dict[str, Site]:
    addresses = free_addresses(2 * len(_NAMES))
    peers = dict(zip(_NAMES, addresses[len(_NAMES) :], strict=True))
    sites = {}
    for name, listen in zip(_NAMES, addresses, strict=False):
        data_dir = str(_scratch() / f"{release}-{name}")
        config = SimServerConfig(name=name, data_dir=data_dir, listen=listen, peers=peers, **_SETTINGS)
        sites[name] = Site(config, RealDisk().place(data_dir))
    return sites


def _is_marked(files: Files) -> bool:
    return synced_batch(files) == max((batch.number for batch in batches(files)), default=-1)


def _record_directories(deployment: Deployment, sites: Mapping[str, Site]) -> None:
    """Ensure that a new cluster's log has every data directory path, which an automatic rejoin requires.

    A 0.2.0 leader that is idle when the cluster version is set logs them only when a peer next connects.
    """

    def is_recorded() -> bool:
        log = b"".join(batch.body for batch in batches(_stable(deployment, leader)))
        return all(site.config.data_dir.encode() in log for site in sites.values())

    deployment.wait_until(
        lambda: all(deployment.status(name).get("cluster_version", 0) > 1 for name in sites)
    )
    leader = deployment.settle()
    if not eventually(is_recorded, within_s=2):
        follower = next(name for name in sites if name != leader)
        deployment.kill(follower)
        deployment.start(follower)
        deployment.wait_until(is_recorded)


@functools.cache
def idle(release: str) -> State:
    """The release was killed while idle, with a snapshot and a log that goes on after it."""
    sites, values, history = _new_sites(release), [], []
    with deployed(release, sites) as deployment:
        for name in sites:
            deployment.start(name)
        if release == "0.2.0":
            _record_directories(deployment, sites)
        leader = deployment.settle()
        victim, stale = (name for name in sites if name != leader)
        for count in (110, 20, 1):
            with deployment.client() as client:
                for _ in range(count):
                    values.append(value_of(len(values), 10))
                    Variable(f"v{len(values) - 1}", client).set(values[-1])
            deployment.settle()
            deployment.wait_until(lambda: release == FIRST_RELEASE or _is_marked(_stable(deployment, victim)))
            history.append(_stable(deployment, victim))
            if len(history) == 1:
                deployment.kill(stale)
    directories = {name: deployment.files(name) for name in sites}
    syncs = tuple(Synced(*each) for each in promises_by_batch(directories[victim]).items())
    return State(
        sites,
        victim,
        (stale,),
        directories,
        history=tuple(history),
        values=tuple(values),
        promises={identity_of(directories[victim]): syncs},
        release=release,
        can_rejoin=release != FIRST_RELEASE,
    )


def _stable(deployment: Deployment, name: str) -> Files:
    """Read a running replica's directory until two reads agree."""
    previous = None
    while True:
        with contextlib.suppress(FileNotFoundError):
            files = deployment.files(name)
            if files == previous:
                return files
            previous = files


def without_synced(release: str) -> State:
    """The release was never idle for long enough to write `synced`."""
    state = idle(release)
    return state.with_files(
        {name: data for name, data in state.files.items() if name != "synced"}, history=()
    )


@functools.cache
def upgraded(release: str) -> State:
    """This release has run on the release's directories, at the old cluster version."""
    state = without_synced(release) if release in (FIRST_RELEASE, *LATE_SYNCED) else idle(release)
    with running(replace(state, release=""), _SEED) as cluster:
        cluster.start(*cluster.hosts)
        cluster.settle()
        cluster.idle()
        write_without_stale(cluster, 10)
        return cluster.save()


@functools.cache
def healing_steps(release: str, damage: Callable[[Files], Fault]) -> list[State]:
    """Return the state after each step of the release's own repair or rejoin, until it waits for peers."""
    state = idle(release)
    damaged, copies = damage(state.files).applied_to(state.files), Path(tempfile.mkdtemp(dir=_scratch()))
    with deployed(release, state.sites) as deployment:
        deployment.put(state.victim, damaged)
        deployment.start(state.victim, copies=copies)

        def is_waiting() -> bool:
            if not deployment.status(state.victim).get("identity"):
                return False
            files = _stable(deployment, state.victim)
            return "promise" not in files or _is_marked(files)

        deployment.wait_until(is_waiting)
    steps = [*map(read_directory, sorted(copies.glob("step-*"))), deployment.files(state.victim)]
    distinct = {tuple(files.items()): files for files in steps}.values()
    # A repair by these releases reuses batch numbers, so the whole promise holds from batch 0 on.
    promises = {identity: (Synced(0, syncs[-1].promise),) for identity, syncs in state.promises.items()}
    return [state.with_files(files, promises=promises, history=(state.files,)) for files in distinct]


def run_on(release: str, state: State) -> State:
    """Run a state on a published release, check that every replica has every value, and return the result."""
    with deployed(release, state.sites) as deployment:
        for name, files in state.directories.items():
            deployment.put(name, files)
            deployment.start(name)
        deployment.settle()
        assert deployment.status(state.victim)["identity"] == identity_of(state.files), "the victim rejoined"
        deployment.kill(*state.holders)
        deployment.settle()
        with deployment.client() as client:
            found = [Variable(f"v{number}", client).get(default=None) for number in range(len(state.values))]
        assert found == list(state.values)
    directories = {name: deployment.files(name) for name in state.sites}
    return replace(state, directories=directories, release=release)
