"""Workers in every language, and of the previous release, share a grouped queue through leader kills."""

from collections import defaultdict

import pytest

from jepsen_tests.releases import PREVIOUS, is_in_git_history, unpack
from raftcoord import Queue
from tests.conformance.drivers import FINAL, Driver
from tests.conformance.workloads import FAILING_EVERY, TTL_MS
from tests.support.gateway_process import TIMEOUT_S
from tests.support.waiting import eventually

pytestmark = pytest.mark.slow

GROUPS = "a", "b"
BACKLOG = 10  # per group and round
ROUNDS_MAX = 20


class GroupedJobs:
    """Numbered jobs in each group, which all `drivers` process."""

    def __init__(self, name, limit, drivers):
        self.name, self.limit, self.counts = name, limit, dict.fromkeys(GROUPS, 0)
        Queue(name).configure(group_limit=limit, retry_delay=0.01)
        self.workers = [driver.start("process", name=name, ttl_ms=TTL_MS) for driver in drivers]

    def _next_job(self, group):
        number, self.counts[group] = self.counts[group], self.counts[group] + 1
        job = {"group": group, "number": number, "duration_ms": 20}
        return job | {"fail": "the first delivery fails"} if number % FAILING_EVERY == 1 else job

    def put_round(self, producers):
        """Put a job from each producer, and then a backlog."""
        for group in GROUPS:
            for producer in producers:
                producer.call("put_grouped", name=self.name, value=self._next_job(group), group=group)
        for group in GROUPS:
            Queue(self.name).put_many([self._next_job(group) for _ in range(BACKLOG)], group=group)

    def check(self, history):
        """Wait for the jobs, and return the violations and the most jobs of one group in progress."""

        def events():
            return [event for event in history.events if event["command"]["name"] == self.name]

        assert eventually(lambda: Queue(self.name).unfinished() == 0, TIMEOUT_S), "jobs are left"
        total = sum(self.counts.values())
        assert eventually(lambda: sum(event["event"] == "finished" for event in events()) >= total)
        return check_groups(events(), self.limit)


def check_groups(events, limit):
    """Return the violations, and the most jobs of one group in progress. A failed job stays in progress."""
    violations, most, started, finished = [], 0, defaultdict(set), defaultdict(set)
    for event in events:
        if event["event"] not in ("started", "finished"):
            continue
        group, number = event["value"]["group"], event["value"]["number"]
        if number in finished[group]:
            violations.append(f"{group}{number} ran again after it had finished")
        elif event["event"] == "finished":
            finished[group].add(number)
        else:
            started[group].add(number)
            most = max(most, len(started[group] - finished[group]))
            if len(ahead := {*started[group], *range(number)} - finished[group] - {number}) >= limit:
                violations.append(f"{group}{number} started before {sorted(ahead)} had finished")
    return violations, most


@pytest.mark.parametrize(
    ("events", "limit", "violation"),
    [
        ("+0 +0 -0 +1 -1", 1, None),
        ("+1 +0 -1 +2 -0 -2", 2, None),
        ("+1 -1 +0 -0", 1, "a1 started before [0] had finished"),
        ("+0 +1 -1 +0 -0", 1, "a1 started before [0] had finished"),
        ("+0 +1 +2", 2, "a2 started before [0, 1] had finished"),
        ("+0 -0 +0", 1, "a0 ran again after it had finished"),
    ],
)
def test_group_checker_detects_overtaking_and_exceeded_limits(events, limit, violation):
    parsed = [
        {"event": {"+": "started", "-": "finished"}[sign], "value": {"group": "a", "number": int(number)}}
        for sign, number in events.split()
    ]
    assert check_groups(parsed, limit)[0] == ([violation] if violation else [])


@pytest.fixture
def old_driver(programs, cluster, token, history, tmp_path):
    if not is_in_git_history(PREVIOUS):
        pytest.skip("needs the full Git history")
    environment = {"RAFTCOORD_TOKEN": token, "RAFTCOORD_ADDRESS": cluster.address}
    environment["PYTHONPATH"] = str(unpack(PREVIOUS, tmp_path))
    with Driver(PREVIOUS, programs["python"], history, environment, proxy=None) as driver:
        yield driver


def test_all_workers_keep_group_order_and_limits_through_leader_kills(
    cluster, drivers, old_driver, history, name
):
    loads = [GroupedJobs(f"{name}-{limit}", limit, [*drivers, old_driver]) for limit in (1, 2)]
    for load in loads:
        load.put_round(drivers)
        leader = cluster.leader(TIMEOUT_S)
        for each in loads:
            each.put_round(producers=[])
        cluster.kill(leader)
        load.put_round(drivers)
        cluster.restart(leader)

    for load in loads:
        for _ in range(ROUNDS_MAX):
            violations, most = load.check(history)
            assert violations == []
            if most == load.limit and all(worker.events("finished") for worker in load.workers):
                break
            load.put_round(producers=[])
        else:
            pytest.fail("a worker got no job, or no group reached its limit")
        for worker in load.workers:
            assert worker.events(*FINAL) == [], worker.driver.language
            for event in worker.events("started"):
                assert event["group"] == event["value"]["group"]
