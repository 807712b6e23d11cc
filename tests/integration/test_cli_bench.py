"""`raftcoord bench` against real replicas."""

import json
import signal

import pytest

from raftcoord import Admin, Client, LocalCluster, Variable
from tests.integration.processes import Run, finished, started
from tests.support.waiting import eventually

pytestmark = pytest.mark.slow


SHORT = ("bench", "--duration", "50ms", "--clients", "3")


def test_cli_bench_reports_writes_and_reads_and_leaves_store_unchanged(cli: Run, client: Client) -> None:
    Variable("kept/0", client=client).set("mine")
    result = cli(*SHORT, "--prefix", "kept/", "--json")
    assert (result.code, result.err) == (0, "Measuring writes for 0.05 s\nMeasuring reads for 0.05 s\n")
    found = json.loads(result.out)
    for phase in found["writes"], found["reads"]:
        assert phase["calls"] >= 3
        assert 0 < phase["p50_ms"] <= phase["p90_ms"] <= phase["p99_ms"] <= phase["max_ms"]
    [replica] = found["replicas"]
    assert (replica["role"], replica["fsyncs"] > 0) == ("leader", True)
    assert [(each.name, each.value) for each in client.names(values=True)] == [("kept/0", "mine")]


@pytest.mark.parametrize("signum", [signal.SIGINT, signal.SIGKILL])
def test_cli_bench_variables_are_removed_after_interrupt_or_kill(
    cluster: LocalCluster, client: Client, signum: int
) -> None:
    with started("bench", "--address", cluster.address, "--duration", "10m", "--clients", "2") as process:
        assert eventually(lambda: len(list(client.names("bench/"))) == 2)
        process.send_signal(signum)
        code, out, err = finished(process)
    assert (out, err.strip()) == ("", "Measuring writes for 600 s")
    if signum == signal.SIGINT:
        assert code == 130
    else:  # instead of waiting for the sessions to expire
        for info in list(client.names("bench/")):
            Admin(cluster.address).end_session(info.holders[0].session_id)
    assert list(client.names("bench/")) == []


def test_cli_bench_needs_token_permission_only_for_its_prefix(
    raftcoord: Run, monkeypatch: pytest.MonkeyPatch
) -> None:
    with LocalCluster(1) as own:
        token = Admin(own.address, secret=own.secret).add_token("team", write=["team/"])
        monkeypatch.setenv("RAFTCOORD_TOKEN", token)
        denied = raftcoord(*SHORT, address=own.address)
        allowed = raftcoord(*SHORT, "--prefix", "team/", address=own.address)
    assert (denied.code, denied.out, "bench/" in denied.err) == (1, "", True)
    assert (allowed.code, "\nwrites " in allowed.out) == (0, True)


@pytest.mark.parametrize("option", [("--duration", "0"), ("--clients", "0"), ("--value-bytes", "2000000")])
def test_cli_bench_rejects_invalid_option_as_usage_error(cli: Run, option: tuple[str, str]) -> None:
    result = cli("bench", *option)
    assert (result.code, option[0] in result.err) == (2, True)
