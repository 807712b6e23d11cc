"""The coordination tutorial on Dask workers, with the raftcoord leader killed during each example."""

import inspect
import sys
import types
from collections.abc import Iterator
from dataclasses import dataclass, field

import dask_drain_queue
import dask_error_queue
import dask_future_variable
import dask_lock
import dask_pubsub
import dask_variable
import pytest
from distributed import Client

from raftcoord.dask import Event
from raftcoord.local.local_cluster import LocalCluster

POWERS_OF_FIVE = [1, 32, 243, 1024, 3125, 7776, 16807, 32768, 59049, 100000]


@dataclass(slots=True)
class Killer:
    """A callback that kills the leader and records its index."""

    replicas: LocalCluster
    killed: list[int] = field(default_factory=list)

    def __call__(self) -> None:
        leader = self.replicas.leader()
        self.replicas.kill(leader)
        self.killed.append(leader)


@pytest.fixture
def killer(raftcoord_cluster: LocalCluster) -> Iterator[Killer]:
    """A `Killer`. Teardown checks that the leader was killed exactly once and was replaced."""
    raftcoord_cluster.heal()
    killer = Killer(raftcoord_cluster)
    yield killer
    assert len(killer.killed) == 1
    assert raftcoord_cluster.leader() != killer.killed[0]
    raftcoord_cluster.heal()


@pytest.fixture(
    autouse=True, params=["raftcoord.dask", pytest.param("dask.distributed", marks=pytest.mark.slow)]
)
def _imports(request: pytest.FixtureRequest, monkeypatch: pytest.MonkeyPatch) -> Iterator[None]:
    """Also run each example as it would be written for Dask, with the redirection on."""
    if request.param == "raftcoord.dask":
        yield
        return
    warned = request.getfixturevalue("redirected")
    for name in [name for name in globals() if name.startswith("dask_")]:
        source = inspect.getsource(sys.modules[name]).replace(", fenced=True", "")
        example = types.ModuleType(
            f"original_{name}"
        )  # not importable, so workers get its functions by value
        exec(source.replace("from raftcoord.dask import", "from dask.distributed import"), vars(example))
        monkeypatch.setitem(globals(), name, example)
    yield
    # The benchmark tests leave Dask's own objects, and the fixture replaces the shared plugin.
    assert not [text for text in warned if "'bench" not in text and "outside any namespace" not in text]


def meet(number: int) -> None:
    """Make the first two tasks read before either of them writes."""
    if number in (0, 1):
        Event(f"read {number}").set()
        assert Event(f"read {1 - number}").wait(60)


def test_dask_tasks_read_shared_variable_across_failover(client: Client, killer: Killer) -> None:
    assert dask_variable.powers(client, killer) == POWERS_OF_FIVE


def test_dask_tasks_read_scattered_array_via_variable_across_failover(client: Client, killer: Killer) -> None:
    assert dask_future_variable.all_doubled(client, killer) == [*range(2, 21, 2)]


def test_dask_tasks_report_errors_via_queue_across_failover(client: Client, killer: Killer) -> None:
    results, messages = dask_error_queue.failures(client, killer)
    assert results == [x**3 if x % 2 else None for x in range(1, 11)]
    assert messages == [
        f"{x} ** '3' failed: unsupported operand type(s) for ** or pow(): 'int' and 'str'"
        for x in range(2, 11, 2)
    ]


def test_dask_tutorial_loses_updates_without_lock(client: Client, killer: Killer) -> None:
    *values, last = dask_lock.values_without_lock(client, killer, meet)
    assert len(values) == 10
    assert last in values
    assert last < 11


def test_dask_tutorial_loses_no_update_under_lock(client: Client, killer: Killer) -> None:
    *values, last = dask_lock.values_under_lock(client, killer, lambda _: None)
    assert sorted(values) == [*range(2, 12)]
    assert last == 11


@pytest.mark.parametrize("drained", ["drained_without_lock", "drained_under_lock"])
def test_dask_queue_delivers_each_item_once_across_failover(
    client: Client, killer: Killer, drained: str
) -> None:
    shares = getattr(dask_drain_queue, drained)(client, killer)
    assert sorted(item for share in shares for item in share) == [*range(dask_drain_queue.ITEMS)]
    assert all(share == sorted(share) for share in shares), "a consumer received items out of order"


def test_dask_subscribers_get_all_messages_in_order_across_failover(client: Client, killer: Killer) -> None:
    messages = [f"message {number}" for number in range(10)]
    assert dask_pubsub.received(client, killer) == [messages, messages]
