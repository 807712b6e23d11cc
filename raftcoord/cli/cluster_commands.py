"""`raftcoord up`, `raftcoord serve` and `raftcoord demo`: commands that run replicas."""

from __future__ import annotations

import contextlib
import signal
import time
from typing import Final

import click

from raftcoord.cli.exits import CommandError, Exit, interrupt, reject_on_windows
from raftcoord.cli.output import echo_best_effort
from raftcoord.client.addresses import ADDRESS_ENVIRONMENT, PORT_DEFAULT
from raftcoord.local.local_cluster import LocalCluster
from raftcoord.local.replica_process import ProcessState
from raftcoord.local.shared_cluster import UP, register_cluster
from raftcoord.runtime.socket_owner import supports_peer_uid

_WATCH_INTERVAL_S: Final = 0.5
_RESTARTS_MAX: Final = 5  # of a replica that never runs for `_STABLE_S`
_STABLE_S: Final = 60.0


_UP_EPILOG = f"""\b
Example:
  $ raftcoord up
  3 replicas are up. Ctrl-C stops them.
  export {ADDRESS_ENVIRONMENT}=127.0.0.1:7400,127.0.0.1:7401,127.0.0.1:7402

\b
More examples:
  raftcoord up --replicas 5 --data-dir ./data --port 7500
"""


@click.command(epilog=_UP_EPILOG)
@click.option(
    "--replicas", type=click.IntRange(1, 9), default=3, show_default=True, help="Number of replicas."
)
@click.option(
    "--data-dir", type=click.Path(file_okay=False), help="Keep the data in this folder.  [default: keep none]"
)
@click.option(
    "--port",
    type=click.IntRange(0, 65_526),
    help=f"Port of the first replica; 0 for any.  [default: {PORT_DEFAULT}, or any if it is in use]",
)
def up(replicas: int, data_dir: str | None, port: int | None) -> None:
    """Run a cluster on this machine until Ctrl-C.

    Prints the address for clients. A replica that ends by itself is started again. Your
    programs on this machine need no address: `Client()` and this command line find the cluster. With
    --data-dir, the next run continues with the data of this one.
    """
    signal.signal(signal.SIGTERM, interrupt)
    try:
        port_preferred = PORT_DEFAULT if port is None else 0
        with LocalCluster(replicas, data_dir, port=port or 0, port_preferred=port_preferred) as cluster:
            echo_best_effort(f"{replicas} replicas are up. Ctrl-C stops them.")
            echo_best_effort(f"export {ADDRESS_ENVIRONMENT}={cluster.address}")
            if not register_cluster(UP, cluster.address):
                echo_best_effort(
                    "Set this variable for your programs: they cannot find this cluster by themselves."
                )
            if not supports_peer_uid():
                echo_best_effort("Other users of this machine get in, too, until the cluster has a token.")
            _supervise(cluster)
    except KeyboardInterrupt:
        return
    raise CommandError("all replicas have ended")


def _supervise(cluster: LocalCluster) -> None:
    """Start replicas again that end by themselves; return when all have ended too often."""
    restarts = [0] * cluster.replicas
    restarted_at = [0.0] * cluster.replicas
    down: set[int] = set()
    while len(down) < cluster.replicas:
        time.sleep(_WATCH_INTERVAL_S)
        for index in set(range(cluster.replicas)) - down:
            pause_s = restarts[index] ** 2 * _WATCH_INTERVAL_S
            if (
                cluster.state(index) is not ProcessState.DOWN
                or time.monotonic() < restarted_at[index] + pause_s
            ):
                continue
            what = f"replica {index} at {cluster.addresses[index]} {_exit_reason(cluster, index)}"
            now = time.monotonic()
            if now - restarted_at[index] > _STABLE_S:
                restarts[index] = 0
            if restarts[index] < _RESTARTS_MAX:
                restarts[index] += 1
                restarted_at[index] = now
                echo_best_effort(f"{what}. It is started again")
                with contextlib.suppress(OSError):  # then it is still down in the next round
                    cluster.restart(index, wait=False)
            else:
                down.add(index)
                echo_best_effort(f"{what}. It ended too often, and stays down until the next `raftcoord up`")


def _exit_reason(cluster: LocalCluster, index: int) -> str:
    """Return why a replica is down. Only one that ended by itself has written the reason."""
    code = cluster.exit_code(index)
    if code is None:
        return "could not be started"
    if code < 0:
        return f"was killed by signal {-code}"
    return f"ended with exit code {code}: {cluster.logs(index, 1)}"


@click.command(
    context_settings={"ignore_unknown_options": True, "allow_extra_args": True},
    add_help_option=False,
    epilog="\b\nExample:\n  raftcoord serve --config replica.toml",
)
@click.argument("arguments", nargs=-1, type=click.UNPROCESSED)
def serve(arguments: tuple[str, ...]) -> int:
    """Run one replica of a cluster in the foreground. For its flags: raftcoord serve --help"""
    reject_on_windows("replicas run")
    from raftcoord.server.__main__ import main  # the only command that needs the whole server

    try:
        return main(list(arguments))
    except SystemExit as end:  # its own parser ends so, for --help and for wrong flags
        return end.code if isinstance(end.code, int) else Exit.USAGE


@click.command(epilog="\b\nExample:\n  raftcoord demo")
def demo() -> int:
    """Show ten workers that share objects while leaders are killed.

    Starts three replicas, kills the leader (SIGKILL) in the middle of every part, and prints the results of
    the workers. Exit code 0 if nothing was lost, duplicated or stuck.
    """
    from raftcoord.demo.main import run_demo

    return Exit.OK if run_demo() else Exit.NO
