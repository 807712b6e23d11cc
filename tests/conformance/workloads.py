"""The workloads of the conformance suite, and their checkers. A checker returns the violations it finds."""

import threading
from collections import Counter, defaultdict, deque
from concurrent.futures import ThreadPoolExecutor

from raftcoord import Queue, Variable
from tests.support.gateway_process import TIMEOUT_S
from tests.support.waiting import eventually

TTL_MS = 60_000  # no lease is lost, however busy the machine is
MAX_LEASES = 2
FAILING_EVERY = 4
CALLERS = 100
SESSIONS_MAX = 20  # for the clients, the gateways, and the retries of `session/open`


class Writes:
    """Each round adds to a counter, puts a job and publishes a message. The `drivers` consume all three."""

    def __init__(self, name, drivers):
        self.name, self.acknowledged = name, defaultdict(list)
        Queue(name).configure(retry_delay=0.01)
        self.workers = [driver.start("work", name=name, ttl_ms=TTL_MS) for driver in drivers]
        self.subscribers = [driver.start("subscribe", name=name) for driver in drivers]
        self.watchers = [driver.start("watch", prefix=f"{name}/sum/") for driver in drivers]

    def round(self, driver):
        done = self.acknowledged[driver.language]
        label = f"{driver.language}-{len(done)}"
        job = {"counter": f"{self.name}/job/{label}"}
        if len(done) % FAILING_EVERY == 1:
            job["fail"] = "the first delivery fails"
        driver.call("add", name=f"{self.name}/sum/{driver.language}")
        driver.call("put", name=self.name, value=job)
        driver.call("publish", name=self.name, value=label)
        done.append(label)

    def has_everyone_worked(self):
        return all(worker.events("job") for worker in self.workers)

    def check(self, client):
        """Wait for the consumers to catch up, and check that each acknowledged write took effect once."""
        assert eventually(lambda: Queue(self.name).unfinished() == 0), "jobs are left"
        stored = {
            info.name: info.value for info in client.names(f"{self.name}/", kind="variable", values=True)
        }
        sums = {name: value for name, value in stored.items() if "/sum/" in name}
        for watcher in self.watchers:
            assert eventually(
                lambda w=watcher: [each["values"] for each in w.events("values")][-1:] == [sums]
            )
        self.subscribers[-1].driver.call("publish", name=self.name, value="end")
        received = [self._messages(subscriber) for subscriber in self.subscribers]
        violations = [] if all(each == received[0] for each in received) else ["subscribers disagree"]
        for language, labels in self.acknowledged.items():
            if (total := sums[f"{self.name}/sum/{language}"]) != len(labels):
                violations.append(f"{language}: {len(labels)} adds gave {total}")
            violations += [
                f"{language}: job {label} was applied {count} times"
                for label in labels
                if (count := stored.get(f"{self.name}/job/{label}", 0)) != 1
            ]
            if (messages := [each for each in received[0] if each.startswith(language)]) != labels:
                violations.append(f"{language}: published {labels}, but subscribers got {messages}")
        return violations

    @staticmethod
    def _messages(subscriber):
        values = []
        while "end" not in values:
            values.append(subscriber.expect("message", count=len(values) + 1)["value"])
        return values


class Stream:
    """Until the block ends, each driver has `CALLERS` adds in flight, without pauses."""

    def __init__(self, name, drivers, cluster):
        self.name, self.cluster, self.sums = name, cluster, {driver.language: [] for driver in drivers}
        self.sessions_before = self._sessions()
        self._is_stopping, self._pool = threading.Event(), ThreadPoolExecutor(len(drivers))
        self._loops = [self._pool.submit(self._loop, driver) for driver in drivers]

    def __enter__(self):
        return self

    def __exit__(self, *error):
        self._is_stopping.set()
        self._pool.shutdown()
        for loop in self._loops:
            loop.result()

    def _sessions(self):
        return self.cluster.status(self.cluster.leader(TIMEOUT_S), TIMEOUT_S)["sessions"]

    def _loop(self, driver):
        in_flight = deque()
        while in_flight or not self._is_stopping.is_set():
            while len(in_flight) < CALLERS and not self._is_stopping.is_set():
                in_flight.append(driver.start("add", name=f"{self.name}/{driver.language}"))
            if in_flight:
                self.sums[driver.language].append(in_flight.popleft().result())

    def await_writes(self, count):
        """Wait until each driver has finished `count` more adds."""
        goals = [(sums, len(sums) + count) for sums in self.sums.values()]
        assert eventually(
            lambda: any(loop.done() for loop in self._loops) or all(len(s) >= goal for s, goal in goals),
            TIMEOUT_S,
        )

    def check(self):
        """Check that each add got its own sum, and that the load could go on without filling the cluster."""
        violations = [
            f"{language}: {len(sums)} adds did not count from 1 to {len(sums)}"
            for language, sums in self.sums.items()
            if sorted(sums) != list(range(1, Variable(f"{self.name}/{language}").get() + 1))
        ]
        if self._sessions() - self.sessions_before > SESSIONS_MAX:
            violations.append(f"the writes opened more than {SESSIONS_MAX} sessions")
        return violations


class Holds:
    """Each round holds a lock, a semaphore lease or the leadership while it makes two more calls."""

    def __init__(self, kind, name, drivers):
        self.kind, self.name, self.drivers = kind, f"{name}-{kind}", drivers
        self.counter, self.rounds, self.violations = f"{self.name}-count", Counter(), []

    def round(self, driver):
        value = f"{driver.language}-{self.rounds[driver.language]}"
        hold = driver.start(
            "hold", kind=self.kind, name=self.name, ttl_ms=TTL_MS, max_leases=MAX_LEASES, value=value
        )
        hold.expect("held")
        count = driver.call("get", name=self.counter) or 0
        driver.call("set", name=self.counter, value=count + 1, under=hold.id)
        for observer in self.drivers if self.kind == "election" else ():
            if (leader := observer.call("leader", name=self.name)) != value:
                self.violations.append(
                    f"{observer.language} saw the leader {leader} while {value} was leading"
                )
        assert hold.cancel()["event"] == "done"
        self.rounds[driver.language] += 1

    def check(self, events):
        events = [event for event in events if event["command"].get("name") == self.name]
        violations = self.violations + check_holds(events, MAX_LEASES if self.kind == "semaphore" else 1)
        violations += [f"a lease was lost: {event}" for event in events if event.get("lost")]
        if self.kind != "semaphore" and (count := Variable(self.counter).get()) != self.rounds.total():
            violations.append(f"{self.rounds.total()} increments under the {self.kind} gave {count}")
        return violations


def check_holds(events, holders_max):
    """Check that the holds of one object do not overlap, and that a lock's fencing token grows."""
    violations, holders, last_token = [], set(), 0
    for event in events:
        if event["event"] == "ended":
            holders.remove(event["id"])
        elif event["event"] == "held":
            holders.add(event["id"])
            if len(holders) > holders_max:
                violations.append(f"commands {sorted(holders)} hold at the same time")
            if holders_max == 1 and event["fencing_token"] <= last_token:
                violations.append(f"fencing token {event['fencing_token']} follows {last_token}")
            last_token = event["fencing_token"]
    return violations
