"""The replica as a process: signals, exit codes, the lifeline, and connections up to the limit."""

import contextlib
import json
import os
import resource
import signal
import socket
import subprocess
import sys
import textwrap
import time
from collections.abc import Iterator, Sequence
from pathlib import Path
from typing import Any

import pytest

from raftcoord.local.ports import reserve
from raftcoord.objects.variable import operations as variable
from raftcoord.protocol.errors import Code
from raftcoord.protocol.frames import MAGIC, PROTOCOL_VERSION, FrameDecoder, encode_frame
from raftcoord.protocol.values import pack_name, pack_value
from raftcoord.runtime import RealDisk
from raftcoord.server.health.quarantine import record_divergence
from tests.support.scripts import run_script

pytestmark = pytest.mark.slow

START_TIMEOUT_S = 120.0
NAME, VALUE = pack_name("name"), pack_value("value")


class Process:
    """A single-replica cluster in its own process."""

    def __init__(
        self,
        directory: Path,
        *flags: str,
        pass_fds: Sequence[int] = (),
        listen: str = "",
        program: Sequence[str] = ("-m", "raftcoord.server"),
    ) -> None:
        self._ports = reserve([0, 0])  # keeps other processes from taking them
        own, peer = (port.address for port in self._ports)
        self.address = listen or own
        self.process = subprocess.Popen(
            [
                *(
                    sys.executable,
                    *program,
                    "--name",
                    "r1",
                    "--data-dir",
                    str(directory / "data"),
                ),
                *(
                    "--listen",
                    self.address,
                    "--peer",
                    f"r1={peer}",
                    "--ops-listen",
                    "",
                    "--found",
                    *flags,
                ),
            ],
            stdout=subprocess.PIPE,
            stderr=subprocess.PIPE,
            pass_fds=pass_fds,
            text=True,
        )

    def ready_line(self) -> str:
        assert self.process.stdout is not None
        line = self.process.stdout.readline()
        assert line.startswith("ready "), line + self.finish()[1]
        return line

    def finish(self, timeout_s: float = START_TIMEOUT_S) -> tuple[int, str]:
        """Wait for the process to exit, and return its exit code and stderr."""
        _, errors = self.process.communicate(timeout=timeout_s)
        for port in self._ports:
            port.close()
        return self.process.returncode, errors

    def connect(self) -> Connection:
        host, port = self.address.split(":")
        return Connection(socket.create_connection((host, int(port)), timeout=60))


class Connection:
    """A blocking connection."""

    def __init__(self, connection: socket.socket) -> None:
        self.socket = connection
        self._decoder = FrameDecoder()
        self._messages: list[Any] = []

    def request(self, message: Any) -> Any:
        self.socket.sendall(encode_frame(message))
        return self.receive()

    def receive(self) -> Any:
        while not self._messages:
            data = self.socket.recv(65_536)
            if not data:
                return None
            self._messages += self._decoder.feed(data)
        return self._messages.pop(0)

    def open_session(self, nonce: bytes = b"n" * 16, session: int = 0) -> int:
        options = {"session": session, "nonce": nonce, "ttl_ms": 30_000, "name": "test"}
        answer = self.request([MAGIC, PROTOCOL_VERSION, "session", options])
        assert answer[2] == Code.OK, answer
        return int(answer[3]["session"])


@contextlib.contextmanager
def replica(directory: Path, *flags: str, **options: Any) -> Iterator[Process]:
    running = Process(directory, *flags, **options)
    try:
        running.ready_line()
        _wait_for_leader(running)
        yield running
    finally:
        if running.process.poll() is None:
            running.process.kill()
        running.finish()


def _wait_for_leader(running: Process) -> None:
    deadline = time.monotonic() + START_TIMEOUT_S
    with contextlib.closing(running.connect().socket) as connection:
        observer = Connection(connection)
        assert observer.request([MAGIC, PROTOCOL_VERSION, "observer", {}])[2] == Code.OK
        while not observer.request([-1, "status"])[2]["ready"]:
            assert time.monotonic() < deadline, "the replica never became ready"
            time.sleep(0.02)


def failing(directory: Path, *flags: str, **options: Any) -> tuple[int, str]:
    return Process(directory, *flags, **options).finish()


def test_replica_stops_gracefully_on_signal_and_loses_no_data(tmp_path: Path) -> None:
    session = 0
    for sequence, number in enumerate((signal.SIGTERM, signal.SIGINT, signal.SIGKILL), 1):
        with replica(tmp_path, "--log-format", "json") as running:
            client = running.connect()
            session = client.open_session(session=session)
            if sequence > 1:
                assert client.request([2 * sequence - 2, 0, variable.Get(NAME, wait=False)])[2][0] == VALUE
            assert client.request([2 * sequence - 1, 0, variable.Set(NAME, VALUE)])[1] == Code.OK
            running.process.send_signal(number)
            if number != signal.SIGKILL:
                assert client.receive()[:2] == [0, Code.NOT_LEADER]
                assert client.receive() is None
                code, errors = running.finish()
                assert code == 0, errors
                events = {json.loads(line)["event"] for line in errors.splitlines()}
                assert {"leader_ready", "serving"} <= events
            client.socket.close()


def test_replica_exits_3_if_port_is_in_use(tmp_path: Path) -> None:
    with socket.socket() as taken:
        taken.bind(("127.0.0.1", 0))
        taken.listen()
        address = f"127.0.0.1:{taken.getsockname()[1]}"
        code, errors = failing(tmp_path, listen=address)
    assert code == 3
    assert errors.splitlines()[-1] == (
        f"raftcoord: listen: cannot listen on {address}: address already in use. "
        "Set listen to an address with a free port"
    )


def test_replica_exits_2_on_invalid_settings(tmp_path: Path) -> None:
    path = tmp_path / "replica.toml"
    path.write_text("heart = 5\n")
    code, errors = failing(tmp_path, "--config", str(path))
    assert (code, errors.count("\n")) == (2, 1)
    assert errors.startswith(f"raftcoord: configuration: {path}: unknown key 'heart'")
    code, errors = failing(tmp_path, "--heartbeat-ms", "0")
    assert (code, errors.count("\n")) == (2, 1)


def test_replica_exits_1_on_unusable_data_directory(tmp_path: Path) -> None:
    (tmp_path / "data").write_text("a file where a folder should be")
    code, errors = failing(tmp_path)
    assert code == 1
    assert errors.splitlines()[-1].startswith("raftcoord: ")
    assert "Traceback" not in errors


def test_replica_refuses_locked_foreign_or_diverged_data_directory(tmp_path: Path) -> None:
    with replica(tmp_path):
        in_use, errors = failing(tmp_path)
        assert "Traceback" not in errors
    of_another, errors = failing(tmp_path, "--name", "r2", "--peer", "r2=127.0.0.1:1")
    assert "r1" in errors.splitlines()[-1]
    assert "Traceback" not in errors
    record_divergence(RealDisk(), str(tmp_path / "data"), "r1", "h:1", 7)
    permanent, errors = failing(tmp_path)
    assert (in_use, of_another, permanent) == (1, 1, 4), errors
    assert "`raftcoord member replace r1 --peer " in errors
    service = (Path(__file__).parents[2] / "cluster" / "raftcoord.service").read_text("utf-8")
    assert f"RestartPreventExitStatus={permanent}" in service.splitlines()


def test_replica_exits_when_lifeline_pipe_closes(tmp_path: Path) -> None:
    read_end, write_end = os.pipe()
    try:
        with replica(tmp_path, "--lifeline", str(read_end), pass_fds=(read_end,)) as running:
            os.close(write_end)
            code, errors = running.finish()
            assert code == 0, errors
    finally:
        os.close(read_end)


def test_replica_out_of_memory_exits_without_logging_or_losing_data(tmp_path: Path) -> None:
    with replica(tmp_path, "--limits-store-bytes-max", "1TB") as running:
        client = running.connect()
        session, count = client.open_session(), 0
        status = Path(f"/proc/{running.process.pid}/status").read_text()
        used_kib = int(status.partition("VmSize:")[2].split()[0])
        limit_bytes = (used_kib + 50_000) * 1024
        resource.prlimit(running.process.pid, resource.RLIMIT_AS, (limit_bytes, limit_bytes))
        with contextlib.suppress(ConnectionError):
            while True:
                answer = client.request([count + 1, count, variable.Set(b"%d" % count, b"secret" * 100_000)])
                if answer is None or answer[0] != count + 1:  # the replica may still send a NOT_LEADER notice
                    break
                assert answer[1] == 0, answer
                count += 1
        client.socket.close()
        code, errors = running.finish()
    assert (code, count > 10) == (1, True), errors
    lines = [line for line in errors.splitlines() if " INFO " not in line and " WARNING " not in line]
    assert len(lines) == 1, errors
    assert lines[0].startswith("raftcoord: this replica is out of memory and is exiting.")
    assert "secret" not in errors
    with replica(tmp_path) as again:
        client = again.connect()
        client.open_session(session=session)
        assert (
            client.request([count + 2, count, variable.Get(b"%d" % (count - 1), wait=False)])[2][0][:6]
            == b"secret"
        )
        client.socket.close()


@pytest.mark.parametrize(("limit", "usage"), [("RLIMIT_AS", "vms"), ("RLIMIT_DATA", "data")])
def test_thread_that_cannot_start_counts_as_out_of_memory_only_if_memory_is_short(limit, usage) -> None:
    script = f"""
        import resource, threading, psutil
        from raftcoord.runtime.redaction import is_out_of_memory

        before = resource.getrlimit(resource.{limit})
        threading.stack_size(8 << 20)
        resource.setrlimit(resource.{limit}, (psutil.Process().memory_info().{usage} + (4 << 20), before[1]))
        try:
            threading.Thread().start()
        except RuntimeError as error:
            print(is_out_of_memory(error), is_out_of_memory(RuntimeError("other")))
            resource.setrlimit(resource.{limit}, before)
            print(is_out_of_memory(error))  # a limit on threads raises the same error
        """
    assert run_script(script) == "True False\nFalse\n"


def test_replica_without_memory_for_lifeline_thread_says_so(tmp_path: Path) -> None:
    script = """
        import resource, sys, threading, psutil
        from raftcoord.server.__main__ import main

        threading.stack_size(48 << 20)
        resource.setrlimit(resource.RLIMIT_AS, (psutil.Process().memory_info().vms + (32 << 20),) * 2)
        sys.exit(main())
        """
    replica = Process(tmp_path, "--lifeline", "0", program=("-c", textwrap.dedent(script)))
    code, errors = replica.finish()
    assert code == 1
    assert "this replica is out of memory" in errors
    assert "Traceback" not in errors


def test_replica_serves_with_idle_connections_up_to_limit_and_rejects_more(tmp_path: Path) -> None:
    soft, _ = resource.getrlimit(resource.RLIMIT_NOFILE)
    count = min(2000, soft - 200)
    with (
        replica(tmp_path, "--limits-connections-max", str(count)) as running,
        contextlib.ExitStack() as stack,
    ):
        idle = []
        for _ in range(count - 1):
            idle.append(running.connect())
            stack.callback(idle[-1].socket.close)
            idle[-1].socket.sendall(encode_frame([MAGIC, PROTOCOL_VERSION, "observer", {}]))
        # wait for all: they may be admitted in any order
        assert {each.receive()[2] for each in idle} == {Code.OK}
        client = running.connect()
        stack.callback(client.socket.close)
        client.open_session()  # opened last, so that it is not closed for being idle
        surplus = running.connect()
        stack.callback(surplus.socket.close)
        assert surplus.request([MAGIC, PROTOCOL_VERSION, "observer", {}])[2] == Code.LIMIT
        assert surplus.receive() is None
        for sequence in range(1, 201):
            answer = client.request([sequence, sequence - 1, variable.Set(NAME, VALUE)])
            assert answer[1] == Code.OK


def test_python_m_raftcoord_is_the_command_line(tmp_path: Path) -> None:
    with replica(tmp_path, program=("-m", "raftcoord", "serve")) as running:
        running.process.terminate()
        assert running.finish()[0] == 0
