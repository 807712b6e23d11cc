"""What an application stores with the imported raftcoord, which may be any release.

`test_released_data.py` opens it with the current code. A release omits the parts that it lacks.
"""

import asyncio
import datetime
import pickle
import tempfile
from pathlib import Path
from typing import Any, Final

import raftcoord
from raftcoord import Client, Pub, Queue, Variable, aio
from raftcoord.cli.app import run
from raftcoord.local.local_cluster import LocalCluster
from tests.compatibility.public_surface import optional_module
from tests.support.gateway_process import GatewayProcess

DATA_DIR: Final = "replica-0/data"
SETTINGS: Final[dict[str, Any]] = {"segment_bytes": 64 * 1024}
VALUE: Final = {"text": "é", "tuple": (1, 2.5, None, b"\xff"), "date": datetime.date(2026, 1, 2)}
NAME: Final = "early"  # the objects in the snapshot and the backup
LATE_NAME: Final = "late"  # the objects that only the log has
_NAMED: Final = "Election Event Lock Pub Queue RLock RWLock Service Sub Variable"
HANDLES: Final[dict[str, dict[str, Any]]] = {  # with their constructor arguments
    **{kind: {"name": NAME} for kind in _NAMED.split()},
    "Barrier": {"name": NAME, "parties": 2},
    "Latch": {"name": NAME, "count": 2},
    "MultiLock": {"names": [NAME, LATE_NAME]},
    "QueueGroup": {"queues": [NAME, LATE_NAME]},
    "RateLimit": {"name": NAME, "limit": 5, "per": "1h"},
    "Schedule": {"name": NAME, "into": NAME, "every": "1h"},
    "Semaphore": {"name": NAME, "max_leases": 2},
}


def write_objects(name: str) -> None:
    Variable(name).set(VALUE)
    Queue(name).put(VALUE)
    Pub(name).put(VALUE)


def pickles_of(module: Any, **where: Any) -> dict[str, bytes]:
    """Pickle each handle and each error of a module, by its public path."""
    found = {"Client": where["client"]} if "client" in where else {}
    for name in module.__all__:
        kind = getattr(module, name)
        if name in HANDLES:
            found[name] = kind(**HANDLES[name], **where)
        elif isinstance(kind, type) and issubclass(kind, Exception):
            found[name] = kind("it failed")
    return {f"{module.__name__}:{name}": pickle.dumps(each) for name, each in found.items()}


async def asyncio_pickles(address: str) -> dict[str, bytes]:
    async with aio.Client(address, name="recorder") as client:
        return pickles_of(aio, client=client)


def send_celery_task(address: str) -> None:
    import celery

    with celery.Celery(broker=f"raftcoord://{address}", set_as_current=False) as app:
        app.send_task("add", (1,), {"to": 2}, task_id="task-1")


def http_calls(address: str) -> dict[str, str]:
    """Take a lock and make a numbered write. Return the strings that the caller keeps."""
    with GatewayProcess(address) as gateway:
        kept = {"lease": gateway.ok("lock/acquire", {"name": "http", "ttl_ms": 3_600_000})["lease"]}
        if (reply := gateway.post("session/open", {})).status != 404:
            kept["session"] = reply.body["session"]
            gateway.ok("variable/add", {"name": "hits", "once": f"{kept['session']}.1.0"})
    return kept


def stored() -> dict[str, Any]:
    with tempfile.TemporaryDirectory() as directory, LocalCluster(1, directory, **SETTINGS) as cluster:
        address, backup, root = cluster.address, Path(directory, "backup"), Path(directory, DATA_DIR)
        record: dict[str, Any] = {"address": address}
        with Client(address, name="recorder") as client:
            write_objects(NAME)
            assert run(["--address", address, "backup", str(backup)]) == 0  # takes a snapshot
            write_objects(LATE_NAME)
            record["pickles"] = pickles_of(raftcoord, client=client)
        record["pickles"] |= asyncio.run(asyncio_pickles(address))
        record["pickles"] |= pickles_of(optional_module("raftcoord.dask"), address=address)
        if optional_module("raftcoord.celery"):
            send_celery_task(address)
            record["celery"] = True
        if optional_module("raftcoord.http_api"):
            record |= http_calls(address)
        cluster.kill(0)
        files = [file for file in sorted(root.rglob("*")) if file.is_file() and "reserve" not in file.name]
        record["files"] = {str(file.relative_to(root)): file.read_bytes() for file in files}
        return record | {"backup": backup.read_bytes()}
