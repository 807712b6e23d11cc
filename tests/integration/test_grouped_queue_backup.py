"""A queue keeps its groups through `restore`, `recover` and `copy-from`."""

from pathlib import Path
from typing import Any

import pytest

from raftcoord import Admin, Claim, ClaimRequired, Client, LocalCluster, Queue
from tests.integration.processes import Run

pytestmark = pytest.mark.slow

NAME = "replica-0"  # the name of a `LocalCluster`'s first replica
HOUR_S = 3600


def data_of(directory: Path) -> Path:
    return directory / NAME / "data"


def fill(client: Client) -> Claim[Any]:
    """Leave grouped items in every state. Return the claim, which lasts only while it is referenced."""
    jobs = Queue("jobs", client=client, group_limit=1, deliveries_max=3, dead_letter="dead")
    jobs.put_many(["d1", "d2", "d3"], group="d")
    for _ in range(3):
        jobs.claim().nack(delay=0)
    held = jobs.claim()
    jobs.put_many(["r1", "r2"], group="r", ttl=2 * HOUR_S)
    jobs.claim().nack(delay=HOUR_S)
    jobs.put("w4", group="w", delay=HOUR_S, key="later")
    jobs.put_many(["w1", "w3"], group="w")
    jobs.put("w2", group="w", priority=1)
    return held


def drain(jobs: Queue[str]) -> list[list[str]]:
    """Return the rounds in which the items are delivered."""
    rounds = []
    while claims := [jobs.claim(timeout=0) for _ in range(jobs.status().ready)]:
        rounds.append(sorted(claim.value for claim in claims))
        for claim in claims:
            claim.ack()
    return rounds


@pytest.fixture(scope="module")
def saved(tmp_path_factory: pytest.TempPathFactory) -> Path:
    """A directory with a backup, and with the data of a replica that was killed just afterwards."""
    directory = tmp_path_factory.mktemp("groups")
    with LocalCluster(1, directory) as cluster, Client(cluster.address, set_as_default=False) as client:
        held = fill(client)
        Admin(cluster.address, secret=cluster.secret).backup(str(directory / "store.backup"))
        cluster.kill(0)
        del held
    return directory


@pytest.mark.parametrize("command", ["restore", "recover", "copy-from"])
def test_groups_keep_their_order_and_limit(command: str, saved: Path, tmp_path: Path, raftcoord: Run) -> None:
    backup = saved / "store.backup"
    if command == "restore":
        assert raftcoord("restore", backup, "--data-dir", data_of(tmp_path), "--name", NAME).code == 0
    elif command == "recover":
        assert (
            raftcoord("recover", "--data-dir", data_of(saved), "--yes", "--to", data_of(tmp_path)).code == 0
        )
    with LocalCluster(1, tmp_path) as cluster, Client(cluster.address, set_as_default=False) as client:
        if command == "copy-from":
            for name in ("jobs", "dead"):
                assert raftcoord("--address", cluster.address, "copy-from", backup, name).code == 0
        jobs: Queue[str] = Queue("jobs", client=client)
        assert {group.name: (group.active, group.parked) for group in jobs.groups()} == {
            "d": (1, 1),
            "r": (1, 1),
            "w": (1, 2),
        }
        with pytest.raises(ClaimRequired):
            jobs.get(timeout=0)
        assert jobs.requeue_dead_letters() == 1
        delayed = {item.value: item for item in jobs.items(delayed=True)}
        # `copy-from` drops a retry's delay, or the parked items would overtake it.
        assert list(delayed) == (["w4"] if command == "copy-from" else ["r1", "w4"])
        for item in delayed.values():
            assert jobs.reschedule(0, id=item.id)
        assert drain(jobs) == [["d2", "r1", "w1"], ["d3", "r2", "w2"], ["d1", "w3"], ["w4"]]
        assert jobs.unfinished() == 0
