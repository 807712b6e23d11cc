"""What the CLI's listings show of values, and what it says about a missing queue."""

import json
import uuid
from collections.abc import Iterator

import pytest

from raftcoord import Client, Queue, Variable
from raftcoord.local.local_cluster import LocalCluster
from tests.integration.processes import Run

pytestmark = pytest.mark.slow


@pytest.fixture
def prefix() -> str:
    return f"{uuid.uuid4().hex}/"


@pytest.fixture
def client(cluster: LocalCluster) -> Iterator[Client]:
    with Client(cluster.address, set_as_default=False) as client:
        yield client


def test_ls_shows_values_only_on_request(cli: Run, client: Client, prefix: str) -> None:
    Variable(f"{prefix}a", client=client).set("violet")
    for form in ((), ("--json",)):
        assert "violet" not in cli("ls", prefix, *form).out
        assert "violet" in cli("ls", prefix, "--values", *form).out


def test_ls_json_has_the_length_of_a_queue(cli: Run, client: Client, prefix: str) -> None:
    Queue(f"{prefix}a", client=client).put_many([1, 2, 3])
    assert json.loads(cli("ls", prefix, "--json").out)["length"] == 3


def test_queue_status_shortens_an_item_that_items_shows_in_full(
    cli: Run, client: Client, prefix: str
) -> None:
    jobs, item = Queue(f"{prefix}a", client=client), "x" * 500
    jobs.put(item)
    with jobs.claim():
        assert "xx…\n" in cli("queue", "status", f"{prefix}a").out
        assert item in cli("queue", "items", f"{prefix}a", "--claimed").out


def test_queue_cancel_says_that_the_queue_does_not_exist(cli: Run, prefix: str) -> None:
    failed = cli("queue", "cancel", f"{prefix}a", "--key", "invoice-7")
    assert (failed.code, "found no waiting item with key 'invoice-7', because" in failed.err) == (1, True)
