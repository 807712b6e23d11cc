"""Some images set PYTHONOPTIMIZE=2, which removes docstrings and assertions as `python -OO` does."""

import pytest

from raftcoord import LocalCluster
from raftcoord.http_api.openapi import document
from tests.support.gateway_process import GatewayProcess

pytestmark = pytest.mark.slow


def test_gateway_and_replica_serve_without_docstrings(monkeypatch):
    monkeypatch.setenv("PYTHONOPTIMIZE", "2")
    with LocalCluster(1) as cluster, GatewayProcess(cluster.address) as gateway:
        gateway.ok("variable/set", {"name": "answer", "value": 42})
        assert gateway.ok("variable/get", {"name": "answer"})["value"] == 42
        served = gateway.get("/openapi.json").body
    assert served["paths"].keys() == document()["paths"].keys()
    assert served["components"]["schemas"]["Error"]["description"] == ""
