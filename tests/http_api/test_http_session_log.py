"""HTTP jobs leave sessions to expire, which the leader logs only if the caller loses something."""

import pytest

from raftcoord import LocalCluster
from tests.support.gateway_process import GatewayProcess
from tests.support.waiting import eventually

pytestmark = pytest.mark.slow


def test_only_an_abandoned_claim_logs_its_expiry():
    with (
        LocalCluster(1) as cluster,
        GatewayProcess(cluster.address) as gateway,
    ):

        def expiries():
            assert eventually(lambda: cluster.status(0, timeout=30)["sessions"] == 1)  # the gateway's own
            return cluster.logs(0, 10**6).count("sessions_expiring")

        def claim(**options):
            gateway.ok("queue/put", {"name": "jobs", "value": 1})
            return {"lease": gateway.ok("queue/claim", {"name": "jobs", "ttl_ms": 2000}, **options)["lease"]}

        gateway.ok("claim/ack", claim())
        gateway.ok("claim/ack", claim(key="job"))
        gateway.ok("claim/nack", claim())
        gateway.ok("claim/return", claim())
        assert expiries() == 0
        claim()
        assert expiries() == 1
