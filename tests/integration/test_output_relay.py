"""A server's standard streams never block it, and account for every line."""

import contextlib
import json
import os
import subprocess
import sys
import textwrap

import pytest

from raftcoord.runtime.output_relay import BACKLOG_MAX, EXIT_STEPS
from tests.support.scripts import run_script
from tests.support.stalled_streams import KINDS, StalledStream

# `tell` bypasses the relay.
PRELUDE = """
import logging, os, sys, threading
from raftcoord.runtime import output_relay
from raftcoord.server.logs import configure_logging

log = logging.getLogger("test").info
tell = lambda: os.write(1, b"done\\n")
output_relay.EXIT_STEPS = [(output_relay.BACKLOG_MAX, 60)]
"""


@contextlib.contextmanager
def running(script, stderr, stdout=subprocess.PIPE):
    command = [sys.executable, "-c", PRELUDE + textwrap.dedent(script)]
    with subprocess.Popen(command, stdout=stdout, stderr=stderr) as process:
        try:
            yield process
        finally:
            process.kill()


def numbers_in(lines):
    """Return the number in each JSON line, and None for each line that a notice counts as dropped."""
    numbers = []
    for entry in map(json.loads, lines):
        if entry["event"] == "log_lines_dropped":
            assert entry["level"] == "warning"
            numbers += [None] * int(entry["fields"]["count"])
        else:
            numbers.append(int(entry["event"]))
    assert all(number in (None, position) for position, number in enumerate(numbers))
    return numbers


@pytest.mark.parametrize(
    "kind", [KINDS[0], *(pytest.param(each, marks=pytest.mark.slow) for each in KINDS[1:])]
)
def test_long_stall_drops_the_oldest_lines_and_counts_them_exactly(kind):
    total = BACKLOG_MAX + 500
    script = f"""
        configure_logging("info", "json")
        for number in range({total}):
            log(number)
        tell()
        """
    with StalledStream(kind) as stream, running(script, stream.sink) as process:
        assert process.stdout.readline()
        assert os.get_blocking(stream.sink) == (kind != "non-blocking pipe")
        numbers = numbers_in(stream.lines())
        assert process.wait() == 0
    assert len(numbers) == total
    assert None not in numbers[-BACKLOG_MAX:]
    assert numbers[-BACKLOG_MAX - 1] is None


def test_short_stall_keeps_both_streams_whole_and_in_order():
    script = """
        configure_logging("info", "text")
        for number in range(200):
            print(number, "x" * 5000, file=[sys.stdout, sys.stderr][number % 2])
        os.write(TOLD, b".")
        raise SystemExit("the reason")
        """
    told, telling = os.pipe()
    with StalledStream() as stream, open(told, "rb") as signal:
        command = [sys.executable, "-c", f"TOLD = {telling}" + PRELUDE + textwrap.dedent(script)]
        with subprocess.Popen(command, stdout=stream.sink, stderr=stream.sink, pass_fds=[telling]):
            os.close(telling)
            assert signal.read(1)
            lines = list(stream.lines())
    assert lines == [*(f"{number} {'x' * 5000}" for number in range(200)), "the reason"]


def test_forked_worker_waits_for_a_slow_reader_too():
    script = """
        import multiprocessing
        def serve():
            configure_logging("info", "json")
            log(0)
            tell()
        worker = multiprocessing.get_context("fork").Process(target=serve)
        worker.start()
        worker.join(0.5)
        tell()
        worker.join()
        """
    with StalledStream() as stream, running(script, stream.sink) as process:
        assert process.stdout.readline() == process.stdout.readline() == b"done\n"
        assert numbers_in(stream.lines()) == [0]


def test_exit_skips_to_the_last_lines_for_a_slow_reader():
    kept = EXIT_STEPS[-1][0]
    script = f"""
        configure_logging("info", "json")
        for number in range(100):
            log(number)
        output_relay.EXIT_STEPS = [(output_relay.BACKLOG_MAX, 0.01), ({kept}, 0.01)]
        output_relay.drain_standard_streams()
        output_relay.EXIT_STEPS = [({kept}, 60)]
        tell()
        """
    with StalledStream() as stream, running(script, stream.sink) as process:
        assert process.stdout.readline()
        numbers = numbers_in(stream.lines())
    assert numbers[1:] == [None] * (99 - kept) + list(range(100 - kept, 100))


@pytest.mark.parametrize("kind", ["pipe", "socket"])
def test_long_line_stays_whole_if_only_a_part_fits(kind):
    script = """
        configure_logging("info", "json")
        for number in range(3):
            log("%d %s", number, "-" * 500_000)
        tell()
        """
    with StalledStream(kind, is_full=False) as stream, running(script, stream.sink) as process:
        assert process.stdout.readline()
        assert numbers_in(stream.lines()) == [0, 1, 2]


@pytest.mark.parametrize("flag", ["output_relay._NO_WAIT", "0"], ids=["direct", "thread"])
def test_line_is_written_before_a_crash(flag):
    script = f"""
        output_relay.WRITE_WAIT_S, output_relay._NO_WAIT = 60, {flag}
        configure_logging("info", "json")
        log(0)
        os._exit(1)
        """
    with running(script, subprocess.PIPE) as process:
        assert numbers_in(process.stderr) == [0]


def test_lines_that_a_full_disk_refused_are_counted(tmp_path):
    script = """
        import resource
        output_relay.WRITE_WAIT_S = 60
        configure_logging("info", "json")
        limits = resource.getrlimit(resource.RLIMIT_FSIZE)
        for number in range(8):
            resource.setrlimit(resource.RLIMIT_FSIZE, (0, limits[1]) if number in (1, 2, 5) else limits)
            log(number)
        """
    with (tmp_path / "log").open("w") as file, running(script, file) as process:
        assert process.wait() == 0
    assert numbers_in((tmp_path / "log").read_text().splitlines()) == [0, None, None, 3, 4, None, 6, 7]


@pytest.mark.parametrize(("data_dir", "is_relayed"), [("{}/new/data", False), ("/dev", True), ("", True)])
def test_log_file_is_relayed_unless_it_is_on_the_data_disk(tmp_path, data_dir, is_relayed):
    script = f"""
        configure_logging("info", "json", data_dir={data_dir.format(tmp_path)!r})
        resume, write = threading.Event(), os.write
        os.write = lambda *arguments: resume.wait() and write(*arguments)  # the relay's mount stalls
        log(0)
        print(os.fstat(2).st_size == 0)
        resume.set()
        """
    with (tmp_path / "log").open("w") as file, running(script, file) as process:
        assert process.communicate()[0] == b"%r\n" % is_relayed
    assert numbers_in((tmp_path / "log").read_text().splitlines()) == [0]


def test_streams_work_without_a_thread():
    script = """
        def refuse(thread):
            raise RuntimeError("can't start new thread")
        threading.Thread.start = refuse
        configure_logging("info", "text")
        print("visible")
        """
    assert run_script(PRELUDE, script) == "visible\n"


@pytest.mark.slow
@pytest.mark.parametrize("is_read", [False, True])
def test_replica_out_of_memory_exits_whether_or_not_its_message_is_read(is_read):
    script = f"""
        from raftcoord.server.__main__ import _exit_if_out_of_memory
        output_relay.EXIT_STEPS = [(10, {60 if is_read else 0.01})]
        configure_logging("info", "text")
        log("earlier")
        tell()
        _exit_if_out_of_memory(MemoryError())
        """
    with StalledStream() as stream, running(script, stream.sink) as process:
        assert process.stdout.readline()
        if is_read:
            assert "this replica is out of memory" in list(stream.lines())[-1]
        assert process.wait(60) == 1
