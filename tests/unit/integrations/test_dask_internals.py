"""`raftcoord.dask` checks every private name of Dask that it uses."""

import ast
import inspect
import sys
from pathlib import Path
from types import SimpleNamespace

import pytest

import raftcoord
from raftcoord.brokers.internals import check_names
from raftcoord.client.process import logs
from raftcoord.dask import internals

PACKAGE = Path(raftcoord.__file__).parent
DASK_OBJECTS = {
    "Client",
    "Scheduler",
    "Worker",
    "client",
    "future",
    "scheduler",
    "sender",
    "server",
    "worker",
}
CHECKED = {name for entries in internals.USED.values() for entry in entries for name in entry.split()}


def test_every_private_attribute_of_a_dask_object_is_checked():
    used = {
        node.attr
        for path in PACKAGE.glob("dask/*.py")
        for node in ast.walk(ast.parse(path.read_text("utf-8")))
        if isinstance(node, ast.Attribute) and node.attr.startswith("_") and not node.attr.endswith("__")
        if ast.unparse(node.value) in DASK_OBJECTS
    }
    assert {"_scheduler_identity", "_cleared", "_instances"} < used
    assert used - CHECKED == {"_cores", "_timeout_s", "_ttl_s"} & used, "only these are raftcoord's own"


@pytest.mark.parametrize(
    ("module_name", "name"),
    [("distributed.semaphore", "_scheduler"), ("distributed.core", "_get_handler_cache")],
)
def test_renamed_internal_of_dask_is_reported(monkeypatch, caplog, module_name, name):
    monkeypatch.setattr(logs, "_warned", set())
    check_names.cache_clear()
    internals.check()
    assert not caplog.records
    module = sys.modules[module_name]
    code = compile(inspect.getsource(module).replace(name, "_renamed"), module.__name__, "exec")
    monkeypatch.setattr(module, "__loader__", SimpleNamespace(get_code=lambda _: code))
    check_names.cache_clear()
    internals.check()
    assert f"library_changed name='{module_name}:{name}'" in caplog.text
