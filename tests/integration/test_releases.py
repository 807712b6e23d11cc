"""Mixed-release clusters of real processes: leader changes, snapshot transfers and rolling upgrades."""

from fractions import Fraction
from pathlib import Path
from typing import Any

import msgpack
import pytest

from raftcoord import (
    Admin,
    Client,
    LocalCluster,
    Queue,
    RequestImpossible,
    UnsupportedVersion,
    Variable,
    WrongType,
)
from raftcoord.cli.app import run
from raftcoord.local.replica_process import ProcessState, ReplicaProcess
from raftcoord.objects.variable.operations import CompareAndSet, Set
from raftcoord.protocol.errors import Code
from raftcoord.protocol.extensions import EXTENSIONS
from raftcoord.protocol.values import pack_name, pack_value, unpack_value
from raftcoord.protocol.versions import THIS_RELEASE
from tests.integration.next_release import FRACTIONS, NEXT, Exchange
from tests.integration.raw_session import RawSession
from tests.support.waiting import eventually

pytestmark = pytest.mark.slow

THIS = THIS_RELEASE.max_version
LARGE = "x" * 500_000  # ten of these exceed what the log retains after a snapshot


class Deployment:
    """A cluster in which each replica runs either the current or the next release."""

    def __init__(self, cluster: LocalCluster, newer: set[str]) -> None:
        self.cluster, self._newer = cluster, newer
        self.admin = Admin(cluster.address)

    def install(self, index: int, *, newer: bool) -> None:
        """Start or restart a replica with the chosen release."""
        (self._newer.add if newer else self._newer.discard)(f"replica-{index}")
        self.cluster.stop(index)
        self.cluster.heal()

    def make_leader(self, index: int) -> None:
        """Make this replica the leader."""
        if self.cluster.leader() != index:
            assert self.admin.transfer_leadership(f"replica-{index}")
        assert self.cluster.leader() == index

    def exchange(self, value: str) -> tuple[Code, Any]:
        """Send the leader an operation that only the next release supports."""
        with RawSession(self.cluster.addresses[self.cluster.leader()]) as session:
            session.send(1, Exchange(pack_name("exchanged"), pack_value(value)))
            _, code, payload = session.receive()
            return Code(code), payload

    def assert_same_state(self) -> None:
        """Assert that all replicas converge on the same state."""
        assert eventually(lambda: self.admin.verify().same == ("replica-0", "replica-1", "replica-2"))


@pytest.fixture
def site(monkeypatch: pytest.MonkeyPatch, tmp_path: Path) -> Deployment:
    newer: set[str] = set()
    command = ReplicaProcess._command
    script = str(Path(__file__).with_name("next_release.py"))

    def chosen(process: ReplicaProcess) -> list[str]:
        python, *rest = command(process)
        assert rest[:2] == ["-m", "raftcoord.server"]
        return [python, script, *rest[2:]] if process.name in newer else [python, *rest]

    monkeypatch.setattr(ReplicaProcess, "_command", chosen)
    cluster = LocalCluster(
        data_dir=tmp_path / "cluster",
        snapshot_log_bytes=1_000_000,
        verify_every_s=0.3,
        segment_bytes=1_000_000,
    )
    return Deployment(cluster, newer)


def test_mixed_release_cluster_stays_consistent_through_rolling_upgrade(
    site: Deployment, capsys: pytest.CaptureFixture[str]
) -> None:
    cluster = site.cluster
    with cluster, Client(cluster.address, session_ttl="1m") as client:
        count, large = Variable("count", client=client), Variable("large", client=client)

        def write() -> None:
            count.add(1)
            for _ in range(12):
                large.set(LARGE)

        site.install(0, newer=True)
        site.make_leader(0)
        write()
        code, text = site.exchange("too early")
        assert code is Code.UPGRADE_NEEDED
        assert "run `raftcoord upgrade`" in str(text)
        site.make_leader(1)
        write()
        assert site.exchange("too early")[0] is Code.UNKNOWN_OPERATION
        site.assert_same_state()

        site.install(0, newer=False)  # a rollback is still possible
        site.install(1, newer=True)
        site.make_leader(1)
        cluster.stop(2)
        write()  # the old release will need a snapshot from the new one
        cluster.heal()
        site.assert_same_state()
        assert "snapshot_installed peer=replica-1" in cluster.logs(2, 1000)
        with pytest.raises(
            RequestImpossible,
            match=rf"replica-0 runs .*, replica-2 runs .*support version {NEXT.max_version}",
        ):
            site.admin.upgrade()
        assert run(["--address", cluster.address, "upgrade", "--check"]) == 1
        assert run(["--address", cluster.address, "status"]) == 0
        text = f"version: {THIS}   (version {NEXT.max_version} needs a newer release on replica-0 ("
        assert text in capsys.readouterr().out

        for index in (0, 2):
            site.install(index, newer=True)
        assert run(["--address", cluster.address, "upgrade", "--check"]) == 0
        assert run(["--address", cluster.address, "upgrade"]) == 0
        assert f"The cluster is now at version {NEXT.max_version}." in capsys.readouterr().out
        assert site.exchange("one") == (Code.UNSET, None)
        write()

        name = "replica-2"
        site._newer.discard(name)
        cluster.restart(2, wait=False)
        assert eventually(lambda: cluster.state(2) is ProcessState.DOWN, 30)
        assert f"install raftcoord {NEXT.name} or newer on this host" in cluster.logs(2, 1)
        site.install(2, newer=True)
        site.make_leader(2)
        code, answer = site.exchange("two")
        assert (code, answer[0]) == (Code.OK, pack_value("one"))
        site.assert_same_state()
        assert run(["--address", cluster.address, "verify"]) == 0
        assert "replica-0, replica-1 and replica-2 have the same state." in capsys.readouterr().out
        assert count.get() == 4


def test_new_value_type_is_rejected_until_cluster_version_is_raised(
    site: Deployment, monkeypatch: pytest.MonkeyPatch
) -> None:
    third = {"shares": [Fraction(1, 3)]}
    with site.cluster as cluster, Client(cluster.address, session_ttl="1m") as client:
        share, shares = Variable("share", client=client), Queue("shares", client=client)
        with pytest.raises(
            TypeError, match=r"cannot store a value of type fractions.Fraction: store str\(value\)"
        ):
            share.set(third)
        monkeypatch.setitem(EXTENSIONS, Fraction, FRACTIONS)  # the client now acts as the next release
        for index, newer in ((0, True), (1, False)):
            site.install(index, newer=newer)
            site.make_leader(index)
            for store in (share.set, shares.put, lambda value: share.compare_and_set(value, 1)):
                with pytest.raises(
                    UnsupportedVersion,
                    match=rf"version {NEXT.max_version}, but the cluster is at version {THIS}"
                    r".* `raftcoord upgrade`",
                ):
                    store(third)
            shares.put_many([1])
            assert shares.get() == 1
            _smuggle(site)

        for index in (1, 2):
            site.install(index, newer=True)
        assert eventually(lambda: run(["--address", cluster.address, "upgrade"]) == 0)
        share.set(third)
        assert share.get() == third
        assert share.compare_and_set(third, 1)
        shares.put(third)
        share.set(third)
        site.assert_same_state()
        monkeypatch.delitem(EXTENSIONS, Fraction)  # an old client
        with pytest.raises(UnsupportedVersion, match="install a newer release in this client's environment"):
            share.get()
        with pytest.raises(WrongType, match="install a newer release in this client's environment") as info:
            shares.get()
        monkeypatch.setitem(EXTENSIONS, Fraction, FRACTIONS)
        assert unpack_value(info.value.value) == third  # the error carries the dequeued item


def _smuggle(site: Deployment) -> None:
    """Store a new value type without declaring it. Old and new replicas must treat it identically."""
    corrupt = msgpack.ExtType(FRACTIONS.code, msgpack.packb([1, 0]))
    one, equal, name = msgpack.packb([1, corrupt]), msgpack.packb([1.0, corrupt]), pack_name("smuggled")
    with RawSession(site.cluster.addresses[site.cluster.leader()]) as session:
        for sequence, operation in enumerate((Set(name, one), CompareAndSet(name, equal, b"\x07")), 1):
            session.send(sequence, operation)
            assert session.receive()[1] == Code.OK
    site.assert_same_state()
