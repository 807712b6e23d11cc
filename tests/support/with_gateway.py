"""Runs a command with `RAFTCOORD_HTTP_URLS` set to the gateway of a temporary cluster."""

from __future__ import annotations

import os
import subprocess
import sys

from raftcoord import LocalCluster
from tests.support.gateway_process import GatewayProcess

if __name__ == "__main__":
    inherited = {name: value for name, value in os.environ.items() if not name.startswith("RAFTCOORD_")}
    with LocalCluster(1) as cluster, GatewayProcess(cluster.address) as gateway:
        status = subprocess.call(sys.argv[1:], env={**inherited, "RAFTCOORD_HTTP_URLS": gateway.url})
    sys.exit(status)
