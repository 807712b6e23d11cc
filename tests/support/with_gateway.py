"""Runs a command with `RAFTCOORD_HTTP_URLS` set to the gateway of a temporary cluster.

The HTTP API cannot set a dead-letter queue, so the namespace `dead letters` has queues with one: `own` has
`own-dead`, and `first` and `second` share `shared-dead`.
"""

import os
import subprocess
import sys

from raftcoord import Client, LocalCluster, Queue
from tests.support.gateway_process import GatewayProcess

if __name__ == "__main__":
    inherited = {name: value for name, value in os.environ.items() if not name.startswith("RAFTCOORD_")}
    with LocalCluster(1) as cluster, GatewayProcess(cluster.address) as gateway:
        with Client(cluster.address, namespace="dead letters"):
            for name, dead in ("own", "own-dead"), ("first", "shared-dead"), ("second", "shared-dead"):
                Queue(name).configure(dead_letter=dead)
        status = subprocess.call(sys.argv[1:], env={**inherited, "RAFTCOORD_HTTP_URLS": gateway.url})
    sys.exit(status)
