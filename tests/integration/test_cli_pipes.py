"""CLI commands in shell pipelines: they read lines from stdin, and lose no items when the reader exits."""

import json
import os
import signal
import subprocess
from pathlib import Path

import pytest

from raftcoord import Client, Pub, Queue, Sub, Variable
from raftcoord.local.local_cluster import LocalCluster
from tests.integration.processes import CLI, finished
from tests.support.scripts import run_cli_with_ctrl_c_at_import
from tests.support.waiting import eventually

pytestmark = pytest.mark.slow


def start(cluster: LocalCluster, *arguments: str, **options: int) -> subprocess.Popen[str]:
    """Start a command with pipes for stdin, stdout and stderr, unless `options` overrides them."""
    pipes = {"stdin": subprocess.PIPE, "stdout": subprocess.PIPE, "stderr": subprocess.PIPE, **options}
    return subprocess.Popen([*CLI, "--address", cluster.address, *arguments], text=True, **pipes)  # type: ignore[call-overload,no-any-return]


GET_ALL = ("queue", "get", "to a file", "--all")


def leave_after(process: subprocess.Popen[str], count: int) -> list[str]:
    """Read `count` lines and close the pipe, like `head`."""
    assert process.stdout is not None
    lines = [process.stdout.readline() for _ in range(count)]
    process.stdout.close()
    return lines


@pytest.mark.parametrize("item", ["x", "x" * 1000], ids=["small", "larger than the pipe"])
def test_cli_queue_get_keeps_unread_items_in_order_on_broken_pipe(
    cluster: LocalCluster, client: Client, item: str
) -> None:
    jobs = Queue(f"left {len(item)}", client=client)
    jobs.put_many([f"{number} {item}" for number in range(500)])
    with start(cluster, "queue", "get", str(jobs.name), "--all", "--raw") as get:
        assert leave_after(get, 3) == [f"{number} {item}\n" for number in range(3)]
        assert get.stderr is not None
        assert (get.stderr.read(), get.wait(60)) == ("", 1)
    assert jobs.get(batch=True) == [f"{number} {item}" for number in range(3, 500)]


def test_cli_queue_get_count_requeues_whole_batch_on_broken_pipe(
    cluster: LocalCluster, client: Client
) -> None:
    jobs = Queue("together", client=client)
    jobs.put_many(range(10))
    with start(cluster, "queue", "get", "together", "--count", "5") as get:
        assert leave_after(get, 2) == ["0\n", "1\n"]
        assert get.wait(60) == 1
    assert jobs.get(batch=True) == list(range(10))


def test_cli_queue_get_requeues_item_uncounted_on_stdout_write_error(
    cluster: LocalCluster, client: Client
) -> None:
    jobs = Queue("full disk", client=client, deliveries_max=1, dead_letter=False)
    jobs.put("item")
    with (
        open("/dev/full", "w") as full,
        start(cluster, "queue", "get", "full disk", stdout=full.fileno()) as get,
    ):
        assert get.wait(60) == 1
        assert get.stderr is not None
        assert get.stderr.read() == "raftcoord: [Errno 28] No space left on device\n"
    with jobs.claim(0) as claim:
        assert (claim.value, claim.deliveries) == ("item", 1)


def test_cli_queue_get_all_writes_batches_to_a_file_and_requeues_a_failed_one(cluster, client, tmp_path):
    jobs, values = Queue("to a file", client=client), [*range(24_999), "last"]
    for first in range(0, len(values), 5000):
        jobs.put_many(values[first : first + 5000])
    if os.path.exists("/dev/full"):
        with open("/dev/full", "w") as full, start(cluster, *GET_ALL, stdout=full.fileno()) as get:
            assert get.wait(60) == 1
        assert jobs.unfinished() == jobs.qsize() == len(values)
    entries = cluster.status(cluster.leader())["last_index"]
    for _ in range(2):  # the second run finds the queue empty
        with open(tmp_path / "items", "a") as file, start(cluster, *GET_ALL, stdout=file.fileno()) as get:
            assert get.wait(60) == 0
    assert [*map(json.loads, (tmp_path / "items").read_text().splitlines())] == values
    assert jobs.unfinished() == 0
    assert cluster.status(cluster.leader())["last_index"] - entries < 30


def test_cli_queue_get_keeps_unread_items_on_ctrl_c(cluster: LocalCluster, client: Client) -> None:
    jobs = Queue("slow", client=client)
    jobs.put_many(range(100))
    with start(cluster, "queue", "get", "slow", "--all") as get:
        assert get.stdout is not None
        assert os.read(get.stdout.fileno(), 100) == b"0\n"
        assert eventually(lambda: jobs.qsize() < 99)  # it has taken more items, and is blocked on its reader
        get.send_signal(signal.SIGINT)
        assert get.wait(60) == 130
    assert jobs.get(batch=True) == list(range(1, 100))


@pytest.mark.parametrize("module", ["array", "termios"])
def test_cli_queue_get_handles_ctrl_c_during_an_import_that_its_handler_needs(cluster, client, module):
    jobs = Queue(f"importing {module}", client=client)
    jobs.put_many(range(100))
    arguments = ["--address", cluster.address, "queue", "get", jobs.name, "--all"]
    get = run_cli_with_ctrl_c_at_import(module, *arguments)
    assert (get.returncode, get.stderr.strip()) == (130, "")
    assert [*map(int, get.stdout.split()), *jobs.get(batch=True)] == list(range(100))


def test_cli_queue_get_all_waits_for_a_reader_that_starts_late(cluster, client):
    jobs = Queue("starts late", client=client)
    jobs.put_many(range(300))
    with start(cluster, "queue", "get", "starts late", "--all") as get:
        assert "waiting for the output pipe to be read" in get.stderr.readline()
        assert leave_after(get, 2) == ["0\n", "1\n"]
        assert (get.stderr.read(), get.wait(60)) == ("", 1)
    assert jobs.get(batch=True) == list(range(2, 300))


def test_cli_queue_get_output_is_complete_for_reader_after_exit(
    cluster: LocalCluster, client: Client
) -> None:
    Queue("late", client=client).put_many(range(300))
    with start(cluster, "queue", "get", "late", "--count", "300") as get:
        assert get.wait(60) == 0
        assert get.stdout is not None
        assert get.stdout.read() == "".join(f"{number}\n" for number in range(300))
    # The command closed its session cleanly, so no item is redelivered later.
    assert eventually(lambda: cluster.status(cluster.leader())["sessions"] == 1, within_s=5)


@pytest.mark.parametrize(
    "follow",
    [
        ("topic", "subscribe", "quiet"),
        ("variable", "watch", "quiet"),
        ("queue", "get", "quiet", "--wait"),
    ],
)
def test_waiting_cli_command_exits_when_pipe_reader_closes(
    cluster: LocalCluster, client: Client, follow: tuple[str, ...]
) -> None:
    with start(cluster, *follow) as following:
        assert eventually(lambda: cluster.status(cluster.leader())["waiters"] == 1)
        leave_after(following, 0)
        assert following.wait(60) == 1
    assert cluster.status(cluster.leader())["waiters"] == 0


def test_cli_reports_stdout_write_error_in_one_line(cluster: LocalCluster, client: Client) -> None:
    with open("/dev/full", "w") as full, start(cluster, "queue", "size", "any", stdout=full.fileno()) as size:
        assert size.wait(60) == 1
        assert size.stderr is not None
        assert size.stderr.read() == "raftcoord: [Errno 28] No space left on device\n"


def test_cli_stdin_accepts_bom_and_crlf_lines(cluster: LocalCluster, client: Client, tmp_path: Path) -> None:
    lines = tmp_path / "lines"
    lines.write_bytes(b"\xef\xbb\xbf1\r\n--raw\r\ncaf\xc3\xa9\r\n")
    values = [1, "--raw", "café"]
    with lines.open() as file, start(cluster, "queue", "put", "lines", "--stdin", stdin=file.fileno()) as put:
        assert finished(put) == (0, "", "")
    assert Queue("lines", client=client).get(batch=True) == values
    first = Pub("lines", client=client).put("before") + 1
    with (
        lines.open() as file,
        start(cluster, "topic", "publish", "lines", "--stdin", stdin=file.fileno()) as publish,
    ):
        assert finished(publish) == (0, f"{first}\n", "")
    sub = Sub("lines", first, client=client)
    assert [sub.get(60) for _ in values] == values
    with lines.open() as file, start(cluster, "variable", "set", "x", "-", stdin=file.fileno()) as set_:
        assert finished(set_) == (0, "", "")
    assert Variable("x", client=client).get() == "1\r\n--raw\r\ncafé"


def test_cli_queue_put_streams_stdin_line_by_line(cluster: LocalCluster, client: Client) -> None:
    log = Queue("log", 2, client=client)
    with start(cluster, "queue", "put", "log", "--stdin", "--wait") as put:
        assert put.stdin is not None
        put.stdin.write("first\nhalf")
        put.stdin.flush()
        assert log.get(60) == "first"
        put.stdin.write(" a line\n2\n3\n4\n5\n")
        put.stdin.close()
        assert [log.get(60) for _ in range(5)] == ["half a line", 2, 3, 4, 5]
        assert put.wait(60) == 0
