"""Settings that pass `raftcoord serve --check` construct a replica, and it serves and reports metrics."""

import argparse
import tempfile
from pathlib import Path
from typing import Any

import msgspec
import pytest
from hypothesis import assume, example, given, settings
from hypothesis import strategies as st
from msgspec import inspect
from prometheus_client import generate_latest

from raftcoord import aio
from raftcoord.server.__main__ import ExitCode, main
from raftcoord.server.config.settings import ConfigError, Limits, ServerConfig
from raftcoord.server.config.sources import add_arguments, load_config
from raftcoord.server.ops.prometheus import make_registry
from raftcoord.server.replica import ReplicaServer
from tests.support.autojump_loop import run
from tests.support.hypothesis_profiles import examples
from tests.support.server_harness import make_config, serving

pytestmark = pytest.mark.slow

# No text ends in ":0", for which `--check` would resolve the host. Python reads a non-UTF-8 byte as "\udcff".
FRAGMENTS = [*'/,*;.~ \n\0\\"é\udcff', "jobs", "q" * 510, "127.0.0.1", ":7500"]
TEXTS = st.lists(st.sampled_from(FRAGMENTS), min_size=1, max_size=4).map("".join)


def values_of(kind: inspect.Type) -> st.SearchStrategy[Any]:
    match kind:
        case inspect.Metadata():
            return values_of(kind.type)
        case inspect.IntType() | inspect.FloatType():
            return st.sampled_from([kind.ge, *([kind.le] if kind.le else [2**63, 2**64 - 1, 2**64])])
        case inspect.LiteralType():
            return st.sampled_from(kind.values)
        case inspect.BoolType():
            return st.booleans()
    return TEXTS


VALUES = {
    prefix + field.name: values_of(inspect.type_info(field.type))
    for prefix, table in (("", ServerConfig), ("limits_", Limits))
    for field in msgspec.structs.fields(table)
    if field.name != "limits"
}


@pytest.mark.parametrize("setting", VALUES)
@settings(max_examples=examples(300), deadline=None)
@given(data=st.data())
def test_setting_that_passes_the_check_constructs_a_replica(setting: str, data: st.DataObject) -> None:
    flag = "peer=r1" if setting == "peers" else setting.replace("_", "-")
    flags = ["--name=r1", "--data-dir=unused", f"--{flag}={data.draw(VALUES[setting])}"]
    if main([*flags, "--check"]) == ExitCode.CONFIG:
        return
    parser = argparse.ArgumentParser()
    add_arguments(parser)

    async def construct() -> None:
        ReplicaServer(load_config(parser.parse_args(flags)).config)

    run(construct())


@pytest.mark.parametrize("flag", ["data-dir", "backup-dir"])
def test_check_refuses_a_nul_after_a_tilde(flag: str) -> None:
    assert main(["--name=r1", "--data-dir=unused", f"--{flag}=~\0", "--check"]) == ExitCode.CONFIG


# A running replica must not use a random address or path.
RUNNABLE = {name: VALUES[name] for name in VALUES if name.startswith(("metrics_", "secret", "snapshot_"))}


@settings(max_examples=examples(200), deadline=None)
@given(st.fixed_dictionaries({}, optional=RUNNABLE))
@example({"metrics_queues": "shop/,/jobs"})
@example({"limits": {"store_bytes_max": 2**63 - 1}})
@example({"limits": {"store_bytes_max": 2**64}})
def test_replica_with_valid_settings_serves_and_reports_metrics(changes: dict[str, Any]) -> None:
    async def serve(directory: Path) -> None:
        async with (
            serving(directory, **changes) as server,
            aio.Client(server.config.listen, set_as_default=False) as client,
        ):
            await aio.Queue("jobs", client=client).put(1)
            assert generate_latest(make_registry(server.observe, str(directory)))

    with tempfile.TemporaryDirectory() as directory:
        try:
            make_config(Path(directory), **changes)
        except ConfigError:
            assume(False)
        run(serve(Path(directory)))
