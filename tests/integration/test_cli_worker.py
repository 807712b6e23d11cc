"""`raftcoord worker`, with real processes."""

import os
import re
import signal
import subprocess
import sys
import time
import uuid
from pathlib import Path

import psutil
import pytest

from raftcoord import Admin, Client, LocalCluster, Lock, Queue
from tests.integration.processes import is_alive
from tests.support.waiting import eventually
from tests.support.worker_command import WITHIN_S, Workers

pytestmark = pytest.mark.skipif(sys.platform == "win32", reason="the command refuses to run on Windows")
slow = pytest.mark.slow

# A job is the name of a function. Each reports its start, with the PIDs that must end with it.
APP = """
import asyncio, ctypes, multiprocessing, os, pathlib, signal, subprocess, time
import raftcoord
from raftcoord import aio

def report(claim, *pids):
    raftcoord.Queue("events").put([claim.value, claim.deliveries, os.getpid(), *pids])

def handle(claim):
    globals()[claim.value](claim)

def quick(claim):
    print("quick")
    report(claim)

def gated(claim):
    claim.extend("5m")
    child = subprocess.Popen(["sh", "-c", "until [ -e gate ]; do sleep 0.05; done"])
    report(claim, child.pid)
    assert child.wait() == 0

def endless(claim):
    claim.extend("5m")
    report(claim, subprocess.Popen(["sleep", "600"]).pid)
    time.sleep(600)

def hang(claim, sleep=time.sleep):
    with raftcoord.Lock("account"):
        report(claim)
        sleep(600)

def hold_gil(claim):
    while not pathlib.Path("gate").exists():
        time.sleep(0.05)
    hang(claim, ctypes.PyDLL(None).sleep)

def nap(claim):
    time.sleep(1)
    report(claim)

def need_lock(claim):
    time.sleep(1)
    with raftcoord.Lock("account"):
        report(claim)

def busy(claim):
    ctypes.PyDLL(None).sleep(4)
    report(claim)

def crash(claim):
    report(claim, subprocess.Popen(["sleep", "600"]).pid)
    os._exit(9)

def orphan(claim):
    subprocess.run(["sh", "-c", "true &"])
    report(claim)

def fork(claim):
    child = multiprocessing.get_context("fork").Process(target=time.sleep, args=(600,))
    child.start(), time.sleep(0.5), child.terminate(), child.join()
    report(claim, child.exitcode)

async def block_loop(claim):
    async with aio.Lock("account"):
        await aio.Queue("events").put([claim.value, claim.deliveries, os.getpid()])
        time.sleep(600)

def generator(claim):
    yield

def no_argument():
    pass

number = 1
blocking_queue = raftcoord.Queue("jobs")
blocking_limit = raftcoord.RateLimit("api", 1, per="1s")
"""
RUN = "app:handle --queue jobs"


@pytest.fixture
def client(cluster):
    with Client(cluster.address, namespace=uuid.uuid4().hex) as client:
        yield client


@pytest.fixture
def workers(cluster, client, tmp_path):
    with Workers(tmp_path, cluster.address) as workers:
        workers.environment["RAFTCOORD_NAMESPACE"] = client.namespace
        workers.write(APP)
        yield workers


def event():
    return Queue("events").get(timeout=WITHIN_S)


def left(name="jobs"):
    assert not Queue(name).claimed()
    return [(item.value, item.deliveries) for item in Queue(name).items()]


def fill(*jobs, **options):
    Queue("jobs", deliveries_max=1, dead_letter="failed", **options).put_many(jobs)


def have_ended(*pids):
    return eventually(lambda: not any(map(is_alive, pids)))


# Stopping.


@pytest.mark.parametrize("signum", [signal.SIGTERM, pytest.param(signal.SIGINT, marks=slow)])
def test_worker_drains_and_spares_the_subprocesses_of_its_jobs(workers, signum):
    fill("gated", "quick")
    worker = workers.start(RUN, process_group=0)
    event()
    os.killpg(worker.pid, signum)  # as a terminal does
    workers.wait_for("stopping")
    time.sleep(0.5)
    workers.write("", "gate")
    assert worker.wait(WITHIN_S) == 0
    assert (left(), left("failed")) == ([("quick", 0)], [])


@slow
@pytest.mark.parametrize(("grace", "signals"), [("1s", 1), ("10m", 2)])
def test_worker_requeues_uncounted_after_the_grace_or_a_second_signal(workers, grace, signals):
    fill("endless", "hang")
    worker = workers.start(f"{RUN} --concurrency 3 --grace {grace}")
    pids = event()[2:] + event()[2:]
    for _ in range(signals):
        worker.terminate()
        time.sleep(0.6)
    assert worker.wait(WITHIN_S) == 1
    assert left() == [("endless", 0), ("hang", 0)]
    assert not any(map(is_alive, pids))
    assert not Lock("account").locked()
    assert "(requeued: 2)" in workers.stderr


@slow
@pytest.mark.parametrize("handler", ["signal.SIG_DFL", "lambda *_: sys.stderr.write('swallowed\\n')"])
def test_worker_stops_during_a_slow_import(workers, handler):
    fill("quick")
    workers.write(f"""
        import os, signal, sys, time
        signal.signal(signal.SIGTERM, {handler})
        sys.stderr.write("importing\\n")
        while not os.path.exists("gate"):
            time.sleep(0.05)
        def handle(claim): pass
    """)
    worker = workers.start(f"{RUN} --grace 10m")
    workers.wait_for("importing")
    worker.terminate()
    if "swallowed" in handler:
        workers.wait_for("swallowed")
        workers.write("", "gate")
    assert worker.wait(WITHIN_S) == 0


@slow
def test_killed_supervisor_leaves_no_orphan(workers):
    fill("endless", "endless")
    worker = workers.start(f"{RUN} --processes 2")
    pids = event()[2:] + event()[2:]
    assert len(set(pids)) == 4
    worker.kill()
    assert have_ended(*pids)


@slow
def test_forked_child_of_a_job_obeys_terminate(workers):
    fill("fork")
    workers.start(RUN)
    assert event()[-1] == -signal.SIGTERM


# Hung jobs and crashes.


@slow
@pytest.mark.parametrize("cause", ["time limit", "take-back"])
def test_worker_replaces_a_hung_thread_after_its_neighbor_has_finished(workers, cause):
    fill("hang", "gated", time_limit="2s" if cause == "time limit" else "5m")
    worker = workers.start(f"{RUN} --concurrency 2 --grace 5m")
    pid = event()[2]
    event()
    if cause == "take-back":
        assert Queue("jobs").take_back(Queue("jobs").claimed()[0].fence)
    workers.wait_for("has a hung job")
    time.sleep(0.5)
    assert Lock("account").locked()  # the hung job still runs
    workers.write("", "gate")
    workers.wait_for("a job ran on without its claim (requeued: 0)")
    assert not is_alive(pid)
    assert not Lock("account").locked()
    assert re.search(r'app\.py", line \d+ in hang', workers.stderr)
    fill("quick")
    assert event()[:2] == ["quick", 1]
    assert workers.stop(worker) == 0
    assert (left(), left("failed")) == ([], [("hang", 0)])


@slow
@pytest.mark.parametrize(("job", "grace"), [("hang", "1s"), ("hold_gil", "5m")])
def test_neighbor_of_a_hung_job_is_requeued_uncounted(workers, job, grace):
    fill("endless", time_limit="4s")
    workers.start(f"{RUN} --concurrency 3 --grace {grace}")  # a free slot, whose claim waits in the cluster
    pids = event()[2:]
    workers.write("", "gate")
    fill(job)
    assert event()[0] == job
    assert event()[:2] == ["endless", 1]
    assert not any(map(is_alive, pids))
    workers.wait_for("(requeued: 1)")
    assert not Lock("account").locked()
    assert left("failed") == [(job, 0)]


@slow
@pytest.mark.parametrize(
    ("neighbor", "job", "delay"), [("nap", "hold_gil", "10ms"), ("need_lock", "hang", "4s")]
)
def test_neighbor_that_times_out_with_a_hung_job_is_not_dead_lettered(workers, neighbor, job, delay):
    # The delay is long enough for the replacement process to get both retries.
    jobs = Queue("jobs", deliveries_max=2, dead_letter="failed", time_limit="3s", retry_delay=delay)
    jobs.put_many([neighbor, job])
    workers.write("", "gate")
    workers.start(f"{RUN} --concurrency 4")
    jobs.join(timeout=WITHIN_S)
    assert left("failed") == [(job, 0)]


@slow
def test_frozen_process_is_replaced(workers):
    fill("hang", time_limit="3s")
    workers.start(RUN)
    os.kill(event()[2], signal.SIGSTOP)
    workers.wait_for("a job ran on without its claim, and the process was busy or frozen")
    assert not Lock("account").locked()


@slow
@pytest.mark.parametrize("time_limit", ["3s", "100ms"])  # the second passes before the supervisor looks
def test_worker_replaces_an_async_job_that_blocks_the_event_loop(workers, time_limit):
    fill("job", time_limit=time_limit)
    workers.start("app:block_loop --queue jobs --grace 3s")
    workers.wait_for("a job ran on without its claim")
    assert not Lock("account").locked()
    assert left("failed") == [("job", 0)]


@slow
def test_job_may_hold_the_gil_while_it_has_its_claim(workers):
    fill("quick", "busy", time_limit="5m")
    worker = workers.start(f"{RUN} --grace 2s")
    assert event()[1:] == event()[1:]  # the same process
    assert workers.stop(worker) == 0
    assert left() == left("failed") == []


@slow
def test_crashed_process_is_restarted_with_backoff(workers):
    fill(*["crash"] * 4, "quick")
    workers.start(RUN)
    *crashes, last = (event() for _ in range(5))
    assert last[0] == "quick"
    assert not any(is_alive(crash[-1]) for crash in crashes)
    delays_s = list(map(float, re.findall(r"exited with code 9; restarting in ([\d.]+) s", workers.stderr)))
    assert len(delays_s) == 4
    assert delays_s[-1] > delays_s[0] >= 0.3
    assert eventually(lambda: Queue("failed").qsize() == 4)  # a crash counts


@slow
def test_failed_import_is_retried_once_the_application_has_run(workers):
    fill("endless")
    workers.start(RUN)
    pid = event()[2]
    workers.write("raise OSError('the database is down')")
    os.kill(pid, signal.SIGKILL)
    workers.wait_for("the database is down; restarting")
    workers.write(APP)
    fill("quick")
    assert event()[0] == "quick"


# Bad input.


@pytest.mark.parametrize(
    ("arguments", "text"),
    [
        ("app:handle", "pass either --queue"),
        ("app:handle --queue jobs --queue-from app:jobs", "pass either --queue"),
        ("app:handle --queue jobs --processes 0", "--processes"),
    ],
)
def test_worker_refuses_bad_options(cli, arguments, text):
    result = cli("worker", *arguments.split())
    assert result.code == 2
    assert text in result.err


def test_worker_needs_an_address(raftcoord):
    result = raftcoord("worker", *RUN.split())
    assert result.code == 3
    assert "no cluster found" in result.err


@slow
@pytest.mark.parametrize(
    ("arguments", "text"),
    [
        ("ap:handle --queue jobs --processes 3", "No module named 'ap'"),
        ("app.py:handle --queue jobs", "without `.py`"),
        ("./app.py --queue jobs", "invalid format"),
        ("app:handel --queue jobs", "no attribute 'handel'"),
        ("app:number --queue jobs", "must be given a function, not int"),
        ("app:no_argument --queue jobs --processes 2", "must take one argument"),
        ("app:generator --queue jobs", "is a generator"),
        ("app:handle --queue-from app:number", "needs a raftcoord.Queue or QueueGroup, not int"),
        ("app:block_loop --queue-from app:blocking_queue", "an async handler needs a raftcoord.aio.Queue"),
        ("app:block_loop --queue jobs --rate-from app:blocking_limit", "both from raftcoord.aio"),
        ("app:handle --queue jobs --rate-from app:number", "must be a RateLimit"),
        ("exits:handle --queue jobs", "DATABASE_URL is not set"),
        ("dies:handle --queue jobs", "exited with code 7"),
        ("elsewhere:handle --queue jobs", "the application's client uses"),
    ],
)
def test_bad_application_gets_one_error_before_any_claim(workers, arguments, text):
    fill("quick")
    workers.write("import sys; sys.exit('DATABASE_URL is not set')", "exits.py")
    workers.write("import os; os._exit(7)", "dies.py")
    workers.write(
        "import raftcoord; client = raftcoord.Client('unused.invalid:1'); handle = id", "elsewhere.py"
    )
    assert workers.start(arguments).wait(WITHIN_S) == 2
    (line,) = workers.stderr.splitlines()
    assert text in line
    assert left() == [("quick", 0)]


@slow
def test_error_in_the_application_gets_one_traceback(workers):
    workers.write("import no_such_module")
    assert workers.start(f"{RUN} --processes 3").wait(WITHIN_S) == 2
    assert workers.stderr.count('app.py", line 1') == 1
    assert workers.stderr.count('File "') == 1  # no frames of the import system
    assert workers.stderr.endswith("app:handle: ModuleNotFoundError: No module named 'no_such_module'\n")


def test_worker_reports_an_import_that_does_not_end(tmp_path, monkeypatch, capfd):
    from raftcoord.cli.worker import messages, supervisor  # not on Windows

    (tmp_path / "app.py").write_text("import time; time.sleep(600)")
    monkeypatch.chdir(tmp_path)
    monkeypatch.setattr(supervisor, "_SLOW_LOAD_S", 0)
    command = supervisor.Supervisor(messages.Settings("app:handle", 1, ("jobs",), None, None), WITHIN_S)
    monkeypatch.setattr(supervisor, "_say", lambda text: (print(text), command._stop()))
    assert command.run(1) == 0
    assert capfd.readouterr().out.count("is still loading app:handle") == 1


@slow
def test_worker_exits_if_its_token_is_refused_now_or_later(tmp_path):
    with LocalCluster(1) as cluster, Workers(tmp_path, cluster.address) as workers:
        admin = Admin(cluster.address, secret=cluster.secret)
        workers.environment["RAFTCOORD_TOKEN"] = admin.add_token(
            "worker", write=["jobs", "events", "account"]
        )
        workers.write(APP)
        with Client(cluster.address, token=admin.add_token("test", write=["*"])):
            assert workers.start("app:handle --queue other").wait(WITHIN_S) == 1
            assert len(workers.stderr.splitlines()) == 1
            fill("hang", "quick", time_limit="1s")
            worker = workers.start(RUN)
            workers.wait_for("(requeued: 0)")  # the supervisor has the token too
            assert [event()[0], event()[0]] == ["hang", "quick"]
            admin.remove_token("worker")
            assert worker.wait(WITHIN_S) == 1
            assert "token" in workers.stderr.splitlines()[-1]
            assert workers.start(f"{RUN} --processes 2").wait(WITHIN_S) == 1
            assert workers.stderr.count("restarting") == 1


# Surroundings.


@slow
def test_worker_waits_for_a_cluster_that_is_down_at_the_start(tmp_path):
    with LocalCluster(1) as cluster, Workers(tmp_path, cluster.address) as workers:
        workers.write(APP + "import sys; sys.stderr.write('loaded\\n')")
        cluster.kill(0)
        stopped, patient = workers.start(RUN), workers.start(RUN)
        workers.wait_for("loaded", 2)
        time.sleep(1)
        assert workers.stop(stopped) == 0
        cluster.restart(0)
        with Client(cluster.address):
            fill("quick")
            event()
        assert workers.stop(patient) == 0


@slow
@pytest.mark.parametrize(("api", "define", "call"), [("raftcoord", "def", ""), ("aio", "async def", "await")])
def test_worker_takes_a_typed_queue_group_and_a_rate(workers, api, define, call):
    workers.write(f"""
        import dataclasses, raftcoord
        from raftcoord import aio
        @dataclasses.dataclass
        class Job:
            size: int
        def jobs():
            return {api}.QueueGroup([{api}.Queue("jobs", type=Job), {api}.Queue("more", type=Job)])
        limit = {api}.RateLimit("api", 2, per="2h")
        {define} handle(claim):
            {call} {api}.Queue("events").put(claim.value.size)
    """)
    Queue("jobs").put({"size": 1})
    Queue("more").put_many([{"size": 2}, {"size": 3}])
    worker = workers.start("app:handle --queue-from app:jobs --rate-from app:limit --concurrency 4")
    assert sorted([event(), event()]) == [1, 2]
    time.sleep(0.5)
    assert workers.stop(worker) == 0
    assert left("more") == [({"size": 3}, 0)]


@slow
def test_jobs_do_not_fail_when_standard_output_loses_its_reader(workers):
    fill("quick")
    worker = workers.start(f"{RUN} --queue more", stdout=subprocess.PIPE)
    assert worker.stdout.readline() == b"quick\n"
    worker.stdout.close()
    Queue("more").put_many(["quick"] * 2)
    assert [event()[1] for _ in range(3)] == [1, 1, 1]
    assert workers.stop(worker) == 0
    assert "BrokenPipeError" not in workers.stderr


@slow
def test_worker_as_pid_1_reaps_orphans_and_drains(workers):
    wrapper = "unshare", "--pid", "--fork", "--kill-child"
    if sys.platform != "linux" or subprocess.run([*wrapper, "true"], capture_output=True).returncode:
        pytest.skip("only root on Linux can create namespaces")
    fill("orphan", "orphan")
    container = workers.start(RUN, wrapper=wrapper)
    event(), event()
    (supervisor,) = psutil.Process(container.pid).children()
    time.sleep(0.5)
    assert eventually(lambda: all(is_alive(child.pid) for child in supervisor.children()))
    supervisor.terminate()
    assert container.wait(WITHIN_S) == 0


@slow
def test_worker_on_macos_replaces_a_hung_job_and_leaves_no_orphan(workers):
    systems = Path(__file__).parents[1] / "support" / "other_systems.py"
    workers.write(f"import runpy; runpy.run_path({str(systems)!r})['become']('darwin')", "sitecustomize.py")
    workers.environment["PYTHONPATH"] = str(workers.directory)
    workers.write(APP + "import sys; assert sys.platform == 'darwin'")
    fill("hang", "endless", time_limit="3s")
    worker = workers.start(f"{RUN} --concurrency 2 --grace 1s")
    pids = event()[2:] + event()[2:]
    _, deliveries, *replacement = event()
    assert deliveries == 1
    assert have_ended(*pids)
    assert not Lock("account").locked()
    worker.kill()
    assert have_ended(*replacement)
