"""The CLI as PID 1 of a container. `tests/containers` tests the real image."""

import os
import signal
import subprocess
import sys
from pathlib import Path

import pytest

from tests.support.waiting import eventually

RAFTCOORD = str(Path(sys.executable).with_name("raftcoord"))
AS_PID_1 = ("unshare", "--net", "--pid", "--fork", "--kill-child")


def can_create_namespaces():
    return (
        sys.platform == "linux" and subprocess.run([*AS_PID_1, "true"], capture_output=True).returncode == 0
    )


@pytest.mark.parametrize(
    "arguments",
    [
        "serve --config {fifo}",
        "http --tls-cert {fifo} --tls-key {fifo}",
        "--token-file {fifo} queue get jobs",
    ],
)
def test_command_that_is_pid_1_exits_on_sigterm_during_startup(arguments, tmp_path):
    if not can_create_namespaces():
        pytest.skip(
            "only root can create namespaces" if sys.platform == "linux" else "only Linux has namespaces"
        )
    fifo = tmp_path / "fifo"  # reading it blocks the command, before the command handles any signal
    os.mkfifo(fifo)
    command = [RAFTCOORD, *(each.format(fifo=fifo) for each in arguments.split())]
    writers = []

    def is_reading():
        assert container.poll() is None
        try:
            writers.append(os.open(fifo, os.O_WRONLY | os.O_NONBLOCK))
        except OSError:  # no reader yet
            return False
        return True

    environment = os.environ | {"RAFTCOORD_ADDRESS": "127.0.0.1:7400"}
    with subprocess.Popen([*AS_PID_1, *command], env=environment) as container:
        try:
            assert eventually(is_reading)
            pid = Path(f"/proc/{container.pid}/task/{container.pid}/children").read_text("ascii")
            os.kill(int(pid), signal.SIGTERM)
            assert container.wait(30) == 128 + signal.SIGTERM
        finally:
            container.kill()
            for writer in writers:
                os.close(writer)
