"""The Go and TypeScript clients under the load and the faults of a real service, and across releases."""

import contextlib
import time
from concurrent.futures import ThreadPoolExecutor

import pytest

from jepsen_tests.releases import PREVIOUS, is_in_git_history, unpack
from raftcoord import Pub, Variable
from raftcoord.protocol.versions import THIS_RELEASE
from tests.conformance.drivers import FINAL, Driver, build_go, build_typescript
from tests.conformance.fault_proxy import FaultProxy
from tests.conformance.workloads import TTL_MS, Holds, Stream, Writes
from tests.support.gateway_process import TIMEOUT_S, GatewayProcess
from tests.support.waiting import eventually

pytestmark = pytest.mark.slow

LANGUAGES = "go", "typescript"


@pytest.fixture
def connect(programs, token, client, history):
    """Start drivers that call these gateways directly."""
    with contextlib.ExitStack() as stack:

        def start(urls, commands=programs, proxy=None):
            environment = {"RAFTCOORD_TOKEN": token, "RAFTCOORD_HTTP_URLS": ",".join(urls)}
            return [
                stack.enter_context(Driver(language, commands[language], history, environment, proxy))
                for language in LANGUAGES
            ]

        yield start


def test_many_callers_write_through_faults_in_one_session(connect, cluster, gateways, name):
    with Stream(name, connect([gateway.url for gateway in gateways]), cluster) as stream:
        stream.await_writes(2000)
        leader = cluster.leader(TIMEOUT_S)
        cluster.stop(leader)
        stream.await_writes(1000)
        cluster.restart(leader)
        gateways[0].kill()
        gateways.replace(0)
        stream.await_writes(2000)
    assert stream.check() == []


def test_checker_detects_a_session_per_write_without_numbering(connect, cluster, name):
    with GatewayProcess(cluster.address, constants={"blocked": ["/v1/session/open"]}) as gateway:
        with Stream(name, connect([gateway.url]), cluster) as stream:
            stream.await_writes(200)
        assert stream.check() == ["the writes opened more than 20 sessions"]


def test_calls_with_short_deadlines_and_subscriptions_leave_a_frozen_gateway(connect, gateways, name):
    def add_within_a_second(driver):
        command = driver.start("add", name=name + driver.language)
        deadline = time.monotonic() + 1
        while not command.events(*FINAL) and time.monotonic() < deadline:
            time.sleep(0.01)
        return command.cancel()["event"] == "done"

    drivers = connect([gateway.url for gateway in gateways])
    Pub(name).put("before")
    subscribers = [driver.start("subscribe", name=name) for driver in drivers]
    for subscriber in subscribers:
        subscriber.expect("message")
        subscriber.driver.call("add", name=name + subscriber.driver.language)
    with gateways[0].paused():
        Pub(name).put("after")
        for driver in drivers:
            assert any(add_within_a_second(driver) for _ in range(20)), driver.language
        for subscriber in subscribers:
            assert subscriber.expect("message", count=2)["value"] == "after"


def test_lease_survives_its_own_concurrent_transactions(connect, gateways, name):
    for driver in connect([gateway.url for gateway in gateways]):
        hold = driver.start("hold", kind="lock", name=name, ttl_ms=TTL_MS)
        hold.expect("held")
        writes = [driver.start("set", name=f"{name}/{n}", value=n, under=hold.id) for n in range(300)]
        for write in writes:
            write.result()
        hold.cancel()
        assert not hold.expect("ended")["lost"]
        assert Variable(f"{name}/299").get() == 299


@pytest.fixture(scope="module")
def previous_gateway(cluster, tmp_path_factory):
    if not is_in_git_history(PREVIOUS):
        pytest.skip("needs the full Git history")
    code = unpack(PREVIOUS, tmp_path_factory.mktemp("gateway"))
    with GatewayProcess(cluster.address, environment={"PYTHONPATH": str(code), "PYTHONSAFEPATH": "1"}) as old:
        yield old


@pytest.fixture(scope="module")
def previous_programs(previous_gateway, tmp_path_factory):
    directory = tmp_path_factory.mktemp("previous")
    clients = unpack(PREVIOUS, tmp_path_factory.mktemp("sources"), "clients") / "clients"
    return {"go": build_go(directory, clients), "typescript": build_typescript(directory, clients)}


@pytest.mark.parametrize(
    ("previous", "cluster"),
    # Gateways are upgraded before the cluster version is raised, so two releases share only the earlier one.
    [("clients", None), ("gateway", None), ("one of two gateways", THIS_RELEASE.max_version - 1)],
    indirect=["cluster"],
    scope="module",
)
def test_clients_and_gateways_work_with_the_previous_release(
    request, connect, programs, gateways, previous_gateway, client, history, name, previous
):
    """The proxy alternates between the gateways, so a retry meets the other release."""
    behind = {"clients": gateways, "gateway": [previous_gateway]}.get(
        previous, [gateways[0], previous_gateway]
    )
    commands = request.getfixturevalue("previous_programs") if previous == "clients" else programs
    with FaultProxy(behind) as proxy, ThreadPoolExecutor(8) as pool:
        drivers = connect([proxy.url], commands, proxy)
        writes = Writes(name, drivers)
        holds = [Holds(kind, name, drivers) for kind in ("lock", "semaphore", "election")]
        for _ in range(4):
            for each in [pool.submit(load.round, driver) for load in (writes, *holds) for driver in drivers]:
                each.result()
        assert writes.check(client) == []
        assert [violation for each in holds for violation in each.check(history.events)] == []
        assert eventually(lambda: proxy.seen["variable/add", "drop"])
        for driver in drivers:
            driver.process.kill()
