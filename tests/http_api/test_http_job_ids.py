"""Job ids over HTTP and in `raftcoord queue claim`, also before the cluster has them."""

import subprocess
import sys
import time

import pytest

from raftcoord.protocol.versions import JOB_IDS_SINCE
from tests.support.gateway_process import GatewayProcess
from tests.support.old_cluster import cluster_at

pytestmark = pytest.mark.slow

HOUR_MS = 3_600_000
IDENTITY = ("job_id", "enqueued_at_ms", "deduplication_key")


@pytest.fixture
def call(gateway, name):
    """Call a route under `queue/` for the test's queue."""
    return lambda route, **fields: gateway.ok(f"queue/{route}", {"name": name, **fields})


def identity_of(item):
    return [item[field] for field in IDENTITY]


def raftcoord(address, *words):
    command = [sys.executable, "-m", "raftcoord", "--address", address, *words]
    return subprocess.run(command, capture_output=True, text=True, check=True).stdout


def test_http_job_keeps_its_identity_and_is_skipped_by_it(gateway, call):
    call("put", value=1, group="anna", deduplication_key="order-7")
    call("put", value=2, group="anna")
    identity = job_id, enqueued_at_ms, _ = identity_of(call("items")["items"][0])
    assert abs(enqueued_at_ms - time.time() * 1000) < HOUR_MS
    claim = call("claim")
    assert identity_of(claim) == identity_of(call("claimed")["items"][0]) == identity
    gateway.ok("claim/nack", {"lease": claim["lease"], "delay_ms": HOUR_MS})
    (group,) = call("groups")["groups"]
    assert (group["blocker_id"], identity_of(group["blocking_item"])) == (job_id, identity)
    assert call("reschedule", id=job_id, delay_ms=0) == {"rescheduled": True}
    assert [call("skip", group="anna", blocker_id=job_id, drop=True)["skipped"] for _ in "12"] == [
        True,
        False,
    ]


def test_http_retried_cancellation_by_job_id_gets_its_first_response(gateway, call, name):
    session = gateway.ok("session/open", {})["session"]
    for value in range(3):
        call("put", value=value)
    first, second, _ = ({"name": name, "id": item["job_id"]} for item in call("items")["items"])
    for _ in range(2):
        assert gateway.post("queue/cancel", first, key=name).body == {"cancelled": True}
        assert gateway.ok("queue/cancel", {**second, "once": f"{session}.1.0"}) == {"cancelled": True}
    assert gateway.ok("queue/cancel", first) == {"cancelled": False}
    assert [item["value"] for item in call("items")["items"]] == [2]


def test_http_group_listing_takes_no_pages_for_other_groups(call):
    for value in range(5):
        call("put", value=value, group="anna" if value == 4 else "ben")
    page = call("items", group="anna", count=2)
    assert ([item["value"] for item in page["items"]], page["next_after"]) == ([4], None)


def test_http_and_cli_claims_have_an_identity_only_after_the_upgrade(tmp_path):
    echo = (
        "echo ${RAFTCOORD_QUEUE_ID-unset} ${RAFTCOORD_QUEUE_KEY-unset} ${RAFTCOORD_QUEUE_ENQUEUED_AT-unset}"
    )
    cli_claim, queue = ("queue", "claim", "jobs", "--", "sh", "-c", echo), {"name": "jobs"}
    with (
        cluster_at(JOB_IDS_SINCE - 1, tmp_path, can_upgrade=True) as address,
        GatewayProcess(address) as gateway,
    ):
        for key in "abc":
            gateway.ok("queue/put", {**queue, "value": 1, "deduplication_key": key})
        assert raftcoord(address, *cli_claim) == "unset unset unset\n"
        claim = gateway.post("queue/claim", {**queue, "ttl_ms": 600_000}, key="first").body
        assert not claim.keys() & set(IDENTITY)
        refusal = gateway.post("queue/cancel", {**queue, "id": "7"})
        assert refusal.error == (409, "upgrade_needed", "no")
        assert "`raftcoord upgrade`" in refusal.body["message"]

        raftcoord(address, "upgrade")
        job_id, key, enqueued_at = raftcoord(address, *cli_claim).split()
        assert (job_id.isdecimal(), key, enqueued_at) == (True, "c", "unset")
        retried = gateway.post("queue/claim", {**queue, "ttl_ms": 600_000}, key="first").body
        assert retried | {"valid_ms": 0} == claim | {"valid_ms": 0}
        gateway.ok("claim/return", {"lease": claim["lease"]})
        assert gateway.ok("queue/claim", queue)["job_id"] != job_id
        gateway.ok("queue/put", {**queue, "value": 1})
        assert raftcoord(address, *cli_claim).endswith("+00:00\n")
