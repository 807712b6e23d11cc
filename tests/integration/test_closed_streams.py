"""Processes that start with closed standard streams, as some daemons and schedulers start them."""

import subprocess
import sys
import textwrap

import pytest

from raftcoord import Client, LocalCluster, Queue, Variable
from tests.integration.processes import CLI

pytestmark = pytest.mark.slow

ALL = "<&- >&- 2>&-"


def run(closed: str, *command: str) -> subprocess.CompletedProcess[str]:
    """Run a command with the shell redirections in `closed`."""
    shell = ["sh", "-c", f'exec "$@" {closed}', "sh"]
    return subprocess.run([*shell, *command], capture_output=True, text=True, timeout=120, check=False)


def test_client_works_with_closed_standard_streams(cluster: LocalCluster, client: Client) -> None:
    source = f"""
        import raftcoord
        from raftcoord.sync.loop_thread import loop_thread

        with raftcoord.Client({cluster.address!r}):
            raftcoord.Variable("closed streams").set(1)
        loop_thread().stop()  # as before a fork
    """
    assert run(ALL, sys.executable, "-c", textwrap.dedent(source)).returncode == 0
    assert Variable("closed streams", client).get(0) == 1


def test_local_cluster_starts_with_closed_standard_streams() -> None:
    assert (
        run(ALL, sys.executable, "-c", "import raftcoord; raftcoord.LocalCluster(1).close()").returncode == 0
    )


def test_cli_command_without_output_succeeds_with_closed_streams(
    cluster: LocalCluster, client: Client
) -> None:
    assert run(ALL, *CLI, "--address", cluster.address, "variable", "set", "quiet", "2").returncode == 0
    assert Variable("quiet", client).get(0) == 2


@pytest.mark.parametrize(
    ("closed", "arguments", "message"),
    [
        (">&-", ["--version"], "standard output is closed"),
        (">&-", ["queue", "get", "unread"], "standard output is closed"),
        ("<&-", ["queue", "put", "unread", "--stdin"], "standard input is closed"),
    ],
)
def test_cli_command_needing_closed_stream_fails_without_losing_items(
    cluster: LocalCluster, client: Client, closed: str, arguments: list[str], message: str
) -> None:
    queue = Queue("unread", client=client)
    queue.put("job")
    done = run(closed, *CLI, "--address", cluster.address, *arguments)
    assert (done.returncode, done.stderr.count("\n")) == (1, 1), done.stderr
    assert message in done.stderr
    assert queue.get("10s", batch=True) == ["job"]


def test_cli_error_does_not_go_to_stdout_if_stderr_is_closed() -> None:
    done = run("2>&-", *CLI, "no-such-command")
    assert (done.returncode, done.stdout) == (2, "")
