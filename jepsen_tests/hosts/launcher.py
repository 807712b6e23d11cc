"""Runs a replica with a planted bug, a fault-injecting disk or a future state machine.

`python -m jepsen_tests.hosts.launcher` consumes its own options and passes the rest to `raftcoord.server`.
"""

import argparse
import sys
from pathlib import Path
from typing import Any, cast
from unittest import mock

from jepsen_tests.hosts.disks import FaultyDisk, VolatileDisk
from jepsen_tests.planted_bugs import plant_bug
from jepsen_tests.releases import next_machine
from raftcoord.runtime import Disk, RealDisk, Runtime
from raftcoord.server import __main__ as server
from raftcoord.server.config.settings import ServerConfig
from raftcoord.server.replica import ReplicaServer


def main() -> int:
    """Apply the launcher's options, run the replica, and return its exit code."""
    parser = argparse.ArgumentParser(allow_abbrev=False)
    parser.add_argument("--variant", default="", help="bug to plant, from tests/simulation/broken")
    parser.add_argument("--volatile", action="store_true", help="lose unsynced writes on SIGKILL")
    parser.add_argument("--faults", type=Path, help="control file that selects the disk fault")
    parser.add_argument(
        "--next-release", action="store_true", help="simulate a future release with one more operation"
    )
    launch_options, server_args = parser.parse_known_args()
    disk: Disk = VolatileDisk() if launch_options.volatile else RealDisk()
    if launch_options.faults:
        disk = cast(Disk, FaultyDisk(disk, launch_options.faults))

    def make(config: ServerConfig, **options: Any) -> ReplicaServer:
        machine = next_machine() if launch_options.next_release else None
        return ReplicaServer(config, Runtime(disk=disk), machine, **options)

    with mock.patch.object(server, "ReplicaServer", make), plant_bug(launch_options.variant):
        return server.main(server_args)


if __name__ == "__main__":
    sys.exit(main())
