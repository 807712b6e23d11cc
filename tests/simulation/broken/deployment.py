"""Broken variants of manual bootstrap, and of the safeguards of `restore --config`."""

from collections.abc import Iterator
from typing import Any

from raftcoord.admin import initialize
from raftcoord.members.admission import Admission
from raftcoord.members.bootstrap import Bootstrap
from raftcoord.members.membership import name_of
from raftcoord.peers import split_brain_guard
from raftcoord.raft.engine import RaftEngine
from tests.simulation.broken.registry import patched, variant


@variant
def manual_bootstrap_needs_no_init() -> Iterator[None]:
    """Replicas with manual bootstrap create a cluster as soon as they could."""

    def broken(self: Bootstrap) -> None:
        if self.can_create_cluster:
            self._store_members()

    with patched(Bootstrap, maybe_bootstrap=broken):
        yield


@variant
def init_accepts_late_duplicate() -> Iterator[None]:
    """An `init` request applies to other data directories than those that were checked."""
    create = Bootstrap.create_cluster
    with patched(Bootstrap, create_cluster=lambda self, members: create(self, self.identities)):
        yield


@variant
def init_asks_one_replica() -> Iterator[None]:
    """`init` proceeds if one replica has no objection."""
    with patched(initialize, agreed_members=lambda checks: next(iter(checks.values()))["members"]):
        yield


@variant
def restore_waits_for_no_majority() -> Iterator[None]:
    """A restored replica serves before a majority of its peers has joined."""
    with patched(split_brain_guard, _awaited_peers=lambda directory, planned, found: {}):
        yield


@variant
def restore_counts_connections() -> Iterator[None]:
    """A restored replica counts connected peers, which may not have stored its cluster yet."""
    engines: dict[str, RaftEngine] = {}
    pass_probation = RaftEngine._pass_probation

    async def remember(self: RaftEngine) -> None:
        engines[self.config.name] = self
        await pass_probation(self)

    def broken(directory: Any, planned: Any, found: Any) -> dict[str, str]:
        connected = set(map(name_of, engines[directory.name]._replication.connected))
        absent = {name: "is not connected" for name in planned if name not in connected}
        return absent if 2 * len(absent) > len(planned) else {}

    with patched(RaftEngine, _pass_probation=remember), patched(split_brain_guard, _awaited_peers=broken):
        yield


@variant
def restore_ignores_cluster_on_its_peers() -> Iterator[None]:
    """A restored replica keeps waiting for its peers although another cluster runs on them."""
    with patched(Admission, record_occupant=lambda self, hello: None):
        yield
