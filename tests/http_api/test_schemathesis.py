"""schemathesis sends valid and invalid requests to every route, and checks them against the document.

All its checks are on. `schemathesis_hooks.py` lists the accepted disagreements, with their reasons.
"""

import json
import os
import subprocess
import sys
from pathlib import Path

import pytest

from raftcoord import Admin, Client, LocalCluster, Queue
from raftcoord.http_api.openapi import document
from raftcoord.http_api.routes import ROUTES
from tests.support.gateway_process import GatewayProcess

PROGRAM = Path(sys.prefix) / "schemathesis" / "bin" / "schemathesis"
HOOKS = Path(__file__).with_name("schemathesis_hooks.py")
OPTIONS = "--checks all --max-examples 20 --generation-deterministic --no-shrink --continue-on-failure"

pytestmark = [
    pytest.mark.slow,
    pytest.mark.skipif(not PROGRAM.exists(), reason="needs schemathesis, which `make test-all` installs"),
]


@pytest.fixture(scope="module")
def gateway():
    with (
        LocalCluster(1) as cluster,
        GatewayProcess(cluster.address, constants={"METRICS_CACHE_S": 0}) as gateway,
    ):
        gateway.token = Admin(cluster.address, secret=cluster.secret).add_token("fuzzer", write=["*"])
        with Client(cluster.address, token=gateway.token):
            Queue("hooks").configure(dead_letter="failed-hooks")  # for the hooks
        yield gateway


def fuzz(gateway, schema, directory, *flags):
    options = [*OPTIONS.split(), "--url", gateway.url, "-H", f"Authorization: Bearer {gateway.token}", *flags]
    variables = {"SCHEMATHESIS_HOOKS": HOOKS, "GATEWAY_URL": gateway.url, "RAFTCOORD_TOKEN": gateway.token}
    return subprocess.run(
        [PROGRAM, "run", schema, *options],
        cwd=directory,
        env={**os.environ, **variables, "NO_PROXY": "*"},
        capture_output=True,
        text=True,
    )


def test_fuzzed_http_routes_conform_to_openapi_document(gateway, tmp_path):
    done = fuzz(gateway, f"{gateway.url}/openapi.json", tmp_path)
    assert done.returncode == 0, done.stdout + done.stderr
    metrics = gateway.get("/metrics").body
    assert 'status="5' not in metrics
    for route in ROUTES:
        for status in (200, 400):
            assert f'requests_total{{route="{route.path}",status="{status}"}}' in metrics


def test_http_fuzzer_detects_wrong_openapi_document(gateway, tmp_path):
    wrong = document()
    schemas = wrong["components"]["schemas"]
    schemas["SizeResult"]["properties"]["size"] = {"type": "string"}
    schemas["QueueSize"]["properties"]["name"]["minLength"] = 0
    (tmp_path / "wrong.json").write_text(json.dumps(wrong))
    done = fuzz(gateway, "wrong.json", tmp_path, "--include-path", "/v1/queue/size")
    assert done.returncode == 1
    assert "Response violates schema" in done.stdout
    assert "Schema-valid request rejected" in done.stdout
