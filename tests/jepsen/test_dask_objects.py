"""The checkers treat a process as one client, so its Dask handles must use that client."""

import subprocess
import sys
from pathlib import Path

import pytest

from raftcoord import LocalCluster

pytestmark = pytest.mark.slow

PROGRAM = """
import asyncio, sys
from jepsen_tests.clients.objects import connect

async def main():
    session = await connect("dask", sys.argv[1], "0:dask", 30, 30)
    objects = session.objects()
    for _ in range(2):
        writer = await objects.make_handle("Variable", "n", needs=("add",))
        reader = await objects.make_handle("Variable", "n")
        print(await objects.invoke(writer.add), await objects.invoke(reader.get, 0, max_age=60))
    await session.close()

asyncio.run(main())
"""


def test_dask_handles_keep_their_client_after_it_learns_further_addresses():
    with LocalCluster(2) as cluster:
        command = [sys.executable, "-c", PROGRAM, cluster.addresses[0]]
        output = subprocess.check_output(command, text=True, cwd=Path(__file__).parents[2])
    assert output == "1 1\n2 2\n"
