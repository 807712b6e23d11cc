"""The imported classes in a real Jupyter kernel, which runs every cell on an event loop."""

import os

import pytest
from jupyter_client.kernelspec import KernelSpecManager
from jupyter_client.manager import KernelManager

pytestmark = pytest.mark.slow

PATIENCE_S = 300
SETUP = """
import asyncio, logging, sys
from distributed import Client, LocalCluster
from raftcoord.dask import Lock, Queue, Variable

logging.getLogger("raftcoord").addHandler(logging.StreamHandler(sys.stdout))
LOCAL = dict(processes=False, protocol="tcp", host="127.0.0.1", n_workers=0, dashboard_address="127.0.0.1:0")
v, q, lock = Variable(), Queue(), Lock()
rival = Lock(lock.name)
"""
ENDINGS = (
    "pass",  # before any Dask client
    "with Client(**LOCAL):\n    v.set(0)",
    "with LocalCluster(**LOCAL) as cluster:\n    client = Client(cluster.scheduler_address)\n"
    "    client._timeout = 0.1  # for reconnecting\n"
    "while client.status != 'closed':\n    await asyncio.sleep(0.05)",
)
CELLS = {
    "v.set(1)\nprint(v.get())": "1",
    "def fill():\n    q.put('a')\nfill()\nitem = q.get()\nprint(item)": "a",
    "with lock:\n    if not rival.acquire(timeout=0):\n        print('held')": "held",
    "async with lock:\n    print(await rival.acquire(timeout=0))": "False",
    "with lock:\n    await asyncio.sleep(0, lock.fence)": "",
    "calls = []\ncalls.append(v.get())\nprint(await asyncio.gather(*calls))": "[1]",
    "await v.set(2)\nprint(await v.get())": "2",
    "task = asyncio.create_task(q.get())": "",
    "q.put('b')\nprint(await task)": "b",
    "both = asyncio.gather(*[v.get() for _ in 'ab'])\nprint(await both)": "[2, 2]",
    "for n in (3, 4):\n    v.set(n)\n    await asyncio.sleep(0)\nprint(v.get())": "4",
    "async def read():\n    return await v.get()\nprint(await read())": "4",
}


@pytest.fixture
def run_cell(raftcoord_cluster, tmp_path):
    def run_cell(source):
        messages = []
        reply = client.execute_interactive(source, timeout=PATIENCE_S, output_hook=messages.append)["content"]
        assert reply["status"] == "ok", "\n".join(reply["traceback"])
        contents = [message["content"] for message in messages]
        return "".join(each["text"] for each in contents if each.get("name") == "stdout").strip()

    own_python = KernelSpecManager(kernel_dirs=[])
    manager = KernelManager(kernel_spec_manager=own_python, connection_file=str(tmp_path / "kernel.json"))
    variables = {"RAFTCOORD_ADDRESS": raftcoord_cluster.address, "IPYTHONDIR": str(tmp_path)}
    manager.start_kernel(env=os.environ | variables)
    client = manager.client()
    try:
        client.start_channels(hb=False)
        client.wait_for_ready(PATIENCE_S)
        yield run_cell
    finally:
        client.stop_channels()
        manager.shutdown_kernel(now=True)


def test_cells_block_or_await_without_a_dask_client_and_after_it_is_closed_or_lost(run_cell):
    run_cell(SETUP)
    for ending in ENDINGS:
        run_cell(ending)
        assert {source: run_cell(source) for source in CELLS} == CELLS, ending
    assert run_cell("async def write():\n    v.set(5)\nawait write()\nprint(v.get())") == "5"
    assert "dask_call_ambiguous" in run_cell("unused = v.get()")
    assert run_cell("print(unused)") == "5"
