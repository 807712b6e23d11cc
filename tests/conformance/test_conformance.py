"""The Go, TypeScript and Python clients keep the same guarantees together, also through faults."""

import contextlib
import math
import os
import subprocess
import sys
import threading
import time
from collections import Counter
from concurrent.futures import ThreadPoolExecutor
from dataclasses import dataclass
from datetime import UTC, datetime
from decimal import Decimal
from uuid import UUID

import pytest

from raftcoord import Admin, Lock, Pub, Queue, RateLimit, Semaphore, Variable
from raftcoord.objects.variable.history import CHANGES_MAX
from tests.conformance.drivers import Driver
from tests.conformance.workloads import TTL_MS, Holds, Writes, check_holds
from tests.support.gateway_process import TIMEOUT_S
from tests.support.waiting import eventually

pytestmark = pytest.mark.slow

ALL = math.inf


class Load:
    """Repeats the rounds of each workload with each driver, concurrently, until the block ends."""

    def __init__(self, workloads, drivers):
        self.pairs = [(workload, driver) for workload in workloads for driver in drivers]
        self.rounds, self.is_stopping = Counter(), threading.Event()
        self.pool = ThreadPoolExecutor(len(self.pairs))
        self.loops = [self.pool.submit(self._loop, *pair) for pair in self.pairs]

    def __enter__(self):
        return self

    def __exit__(self, *error):
        self.is_stopping.set()
        self.pool.shutdown()
        for loop in self.loops:
            loop.result()

    def _loop(self, workload, driver):
        while not self.is_stopping.wait(0.2):
            workload.round(driver)
            self.rounds[workload, driver] += 1

    def await_progress(self):
        """Wait until every loop has finished another round."""
        before = self.rounds.copy()
        assert eventually(
            lambda: (
                any(loop.done() for loop in self.loops)
                or all(self.rounds[pair] >= before[pair] + 1 for pair in self.pairs)
            ),
            TIMEOUT_S,
        )


def test_go_typescript_and_python_clients_keep_guarantees_under_faults(
    drivers, http_drivers, client, cluster, gateways, history, name
):
    writes = Writes(name, drivers)
    holds = [Holds(kind, name, drivers) for kind in ("lock", "semaphore", "election")]
    with Load([writes, *holds], drivers) as load:
        load.await_progress()
        gateways[0].kill()
        gateways.replace(0)
        leader = cluster.leader(TIMEOUT_S)
        cluster.pause(leader)
        try:
            load.await_progress()
        finally:
            cluster.resume(leader)
        gateways[1].kill()
        gateways.replace(1)
        load.await_progress()
        assert eventually(writes.has_everyone_worked)
    assert writes.check(client) == []
    assert [violation for each in holds for violation in each.check(history.events)] == []
    assert [event for event in history.events if event["event"] == "failed"] == []
    routes = "variable/add queue/put queue/claim topic/publish lock/acquire semaphore/acquire transaction"
    for driver in http_drivers:
        assert all(driver.proxy.seen[route, "drop"] for route in routes.split()), driver.proxy.seen


@pytest.mark.parametrize("removed", ["Idempotency-Key", "once"])
def test_conformance_checker_detects_duplicates_without_numbering(
    drivers, http_drivers, client, name, removed
):
    """The proxy drops the first response of each route, so each of the round's three writes is sent twice."""
    writes = Writes(name, drivers[-1:])  # Python consumes: a lost claim without a key would stay held
    for driver in http_drivers:
        driver.proxy.removes = [removed]
        writes.round(driver)
    duplicates = [
        violation
        for language in ("go", "typescript")
        for violation in (
            f"{language}: 1 adds gave 2",
            f"{language}: job {language}-0 was applied 2 times",
            f"{language}: published {[f'{language}-0']}, but subscribers got {[f'{language}-0'] * 2}",
        )
    ]
    assert writes.check(client) == (duplicates if removed == "once" else [])


@pytest.mark.parametrize(
    ("steps", "holders_max", "violation"),
    [
        ("held 1, held 2, ended 1", 1, "commands [1, 2] hold at the same time"),
        ("held 1, held 2, ended 1, held 3, held 4", 2, "commands [2, 3, 4] hold at the same time"),
        ("held 2, ended 2, held 1", 1, "fencing token 1 follows 2"),
    ],
)
def test_conformance_checker_detects_overlapping_lock_holds(steps, holders_max, violation):
    pairs = [step.split() for step in steps.split(", ")]
    events = [{"event": kind, "id": int(number), "fencing_token": int(number)} for kind, number in pairs]
    assert check_holds(events, holders_max) == [violation]


def test_service_discovery_works_across_client_languages(drivers, name):
    Variable(f"{name}/not-an-instance").set(1)
    registered = {
        driver.language: driver.start("hold", kind="service", name=name, ttl_ms=TTL_MS, value=driver.language)
        for driver in drivers
    }
    for registration in registered.values():
        registration.expect("held")
    while registered:
        for driver in drivers:
            assert sorted(driver.call("instances", name=name)) == sorted(registered), driver.language
        registered.popitem()[1].cancel()
    for driver in drivers:
        assert driver.call("instances", name=name) == []
        assert driver.call("leader", name=name) is None


def test_http_clients_take_rate_permit_once_and_keep_topic_retention(http_drivers, name):
    topic = Pub(name, retention_count=1)
    first_offset = topic.put("first")
    for driver in http_drivers:
        driver.call("permit", name=name, limit=len(http_drivers) + 1, per_ms=86_400_000)
        driver.call("publish", name=name, value="next")
    limit = RateLimit(name, len(http_drivers) + 1, "24h")
    assert [limit.acquire(timeout=0), limit.acquire(timeout=0)] == [True, False]
    assert topic.status().first_offset == first_offset + len(http_drivers)


def test_failure_reason_from_http_client_reaches_dead_letter(http_drivers, name):
    queue = Queue(name, deliveries_max=1, dead_letter=f"{name}-dead")
    for driver in http_drivers:
        queue.put({"fail": f"{driver.language} failed"})
        worker = driver.start("work", name=name, ttl_ms=TTL_MS)
        with Queue(f"{name}-dead").claim(timeout=TIMEOUT_S) as claim:
            assert claim.last_failure.message == f"{driver.language} failed"
        worker.cancel()


@dataclass
class Order:
    id: UUID
    at: datetime
    total: Decimal
    counts: dict[int, int]


def test_typed_python_worker_reads_jobs_from_http_clients(http_drivers, name):
    expected = Order(UUID(int=7), datetime(2024, 5, 1, 12, 0, 0, 250_000, UTC), Decimal("19.9"), {42: 2})
    for driver in http_drivers:
        driver.call("put_order", name=name)
        with Queue(name, type=Order).claim(timeout=TIMEOUT_S) as claim:
            assert claim.value == expected, driver.language


def test_lagging_http_client_watcher_relists_prefix(http_drivers, client, name):
    def shows(watcher, values):
        return eventually(lambda: watcher.events("values")[-1]["values"] == values)

    Variable(f"{name}/deleted").set(1)
    for driver in http_drivers:
        driver.proxy.stall_requests["prefix/watch"] = ALL
    watchers = [driver.start("watch", prefix=f"{name}/") for driver in http_drivers]
    for watcher in watchers:
        assert watcher.expect("values")["values"] == {f"{name}/deleted": 1}
    Variable(f"{name}/deleted").delete()
    Variable(f"{name}/added").set(2)
    with client.pipeline() as pipeline:
        for number in range(CHANGES_MAX):
            pipeline.set(Variable(f"{name}-elsewhere/{number}"), number)
    for watcher in watchers:
        watcher.driver.proxy.reset()
        assert shows(watcher, {f"{name}/added": 2})
        assert watcher.driver.proxy.seen["prefix/watch", "revision_too_old"]
    Variable(f"{name}/added").set(3)
    assert all(shows(watcher, {f"{name}/added": 3}) for watcher in watchers)


# Renewals


def test_http_client_lease_survives_renewal_without_response(http_drivers, name):
    ttl_s, holds = 12, []
    for driver in http_drivers:
        driver.proxy.stall_requests["lease/renew"] = 1
        holds.append(driver.start("hold", kind="lock", name=name + driver.language, ttl_ms=1000 * ttl_s))
    for hold in holds:
        hold.expect("held")
    time.sleep(ttl_s + 1)
    for hold in holds:
        assert hold.driver.proxy.seen["lease/renew", "stalled"] == 1
        hold.driver.call("set", name=name, value=1, under=hold.id)
        hold.cancel()
        assert not hold.expect("ended")["lost"]


def test_http_client_unable_to_renew_stops_before_next_lock_holder_starts(
    drivers, http_drivers, history, name
):
    pairs = []
    for driver in http_drivers:
        driver.proxy.understate_ms = 3000  # the time that a busy machine may take to run the holder
        lock = {"kind": "lock", "name": name + driver.language, "ttl_ms": 7000}
        driver.proxy.stall_requests["lease/release"] = ALL
        hold = driver.start("hold", **lock)
        hold.expect("held")
        driver.proxy.stall_requests["lease/renew"] = ALL
        pairs.append((hold, drivers[-1].start("hold", **lock)))
    for hold, successor in pairs:
        successor.expect("held")
        assert hold.expect("ended")["lost"]
        assert (
            check_holds([event for event in history.events if event["id"] in (hold.id, successor.id)], 1)
            == []
        )
        late = hold.driver.start("set", name=name, value=1, under=hold.id)
        assert late.expect("failed")["code"] == "lease_lost"
    assert Variable(name).get(default=None) is None


# Cancellation. Each check follows the cancelled call immediately, long before any lease could expire.


def cancel_without_effect(command):
    final = command.cancel()
    assert (final["event"], final.get("code"), final.get("applied")) == ("failed", "cancelled", "no"), final


def test_cancelled_http_client_acquire_leaves_wait_queue(http_drivers, name):
    with Lock(name) as lock, Semaphore(1, name) as semaphore:
        waiters = {
            "lock": lock.waiters,
            "election": lock.waiters,
            "semaphore": lambda: semaphore.status().waiting,
        }
        for driver in http_drivers:
            for kind, waiting in waiters.items():
                hold = driver.start("hold", kind=kind, name=name, ttl_ms=TTL_MS, max_leases=1, value=1)
                assert eventually(waiting)
                cancel_without_effect(hold)
                assert not waiting(), (driver.language, kind)


@pytest.mark.parametrize(("kind", "route"), [("lock", "lock/acquire"), ("election", "election/announce")])
def test_cancelled_http_client_acquire_releases_undelivered_grant(http_drivers, name, kind, route):
    for driver in http_drivers:
        driver.proxy.stall_responses[route] = ALL
        hold = driver.start("hold", kind=kind, name=name, ttl_ms=TTL_MS, value=1)
        assert eventually(lambda driver=driver: driver.proxy.seen[route, "stalled"])
        assert Lock(name).locked()
        assert hold.cancel()["code"] == "cancelled"
        assert not Lock(name).locked(), driver.language
        assert Variable(name).get(default=None) is None


def test_stopped_http_client_worker_returns_item_without_counting_delivery(http_drivers, client, name):
    def start_worker(moment):
        queue = Queue(f"{name}-{driver.language}-{moment}")
        return queue, driver.start("work", name=queue.name, ttl_ms=TTL_MS)

    def is_waited_for(queue):
        return any(info.waiting for info in client.names(kind="queue") if info.name == queue.name)

    for driver in http_drivers:
        idle, worker = start_worker("idle")
        assert eventually(lambda idle=idle: is_waited_for(idle))
        worker.cancel()
        idle.put({"block": True})

        busy, worker = start_worker("busy")
        busy.put({"block": True})
        worker.expect("job")
        worker.cancel()

        driver.proxy.stall_responses["queue/claim"] = ALL
        granted, worker = start_worker("granted")
        granted.put({"block": True})
        assert eventually(lambda driver=driver: driver.proxy.seen["queue/claim", "stalled"])
        worker.cancel()

        for queue in (idle, busy, granted):
            with queue.claim(timeout=0) as claim:
                assert claim.deliveries == 1, queue.name


# Token rotation


def test_locks_and_waits_survive_two_token_rotations_and_a_killed_leader(
    programs, cluster, client, gateways, history, name, tmp_path
):
    ttl_s, admin, token_file = 12, Admin(cluster.address, secret=cluster.secret), tmp_path / "token"
    environment = {
        "RAFTCOORD_TOKEN_FILE": str(token_file),
        "RAFTCOORD_ADDRESS": cluster.address,
        "RAFTCOORD_HTTP_URLS": ",".join(gateway.url for gateway in gateways),
    }

    def deploy(token):
        (tmp_path / "new").write_text(f'# production\nexport RAFTCOORD_TOKEN="{token}"\n')
        (tmp_path / "new").replace(token_file)
        return token

    def rotate(old):
        new = deploy(admin.rotate_token(name, keep_old=2, timeout=TIMEOUT_S))
        assert eventually(lambda: gateways[0].post("variable/get", {"name": name}, token=old).status == 401)
        return new

    token, gate = deploy(admin.add_token(name, write=["*"])), Lock(name)
    command = [sys.executable, "-m", "raftcoord.cli", "lock", f"{name}-shell", f"--ttl={ttl_s}s", "--", "cat"]
    with contextlib.ExitStack() as stack:
        shell = stack.enter_context(
            subprocess.Popen(command, stdin=subprocess.PIPE, env=os.environ | environment)
        )
        holds, waits = [], []
        with gate:
            for language, program in programs.items():
                driver = stack.enter_context(Driver(language, program, history, environment, proxy=None))
                holds.append(
                    driver.start("hold", kind="lock", name=f"{name}-{language}", ttl_ms=1000 * ttl_s)
                )
                waits.append(driver.start("hold", kind="lock", name=name, ttl_ms=TTL_MS))
                assert eventually(lambda: len(gate.waiters()) == len(waits))
                assert driver.call("add", name=name) == len(waits)  # opens a session for numbered writes
            locks = [Lock(f"{name}-{language}") for language in (*programs, "shell")]
            assert eventually(lambda: all(lock.holder() for lock in locks))
            holders = [lock.holder() for lock in locks]
            token = rotate(token)
            cluster.kill(leader := cluster.leader(TIMEOUT_S))
            stack.callback(cluster.restart, leader)
            rotate(token)
            time.sleep(ttl_s + 1)  # a holder that cannot renew loses its lock
            assert [lock.holder() for lock in locks] == holders
        for count, (hold, wait) in enumerate(zip(holds, waits, strict=True), len(waits) + 1):
            wait.expect("held")  # in the original order
            wait.cancel()
            assert hold.driver.call("add", name=name) == count
            hold.driver.call("set", name=f"{name}-guarded", value=1, under=hold.id)
            hold.cancel()
            assert not hold.expect("ended")["lost"]
    assert shell.returncode == 0
