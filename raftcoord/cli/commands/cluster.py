"""Commands that run replicas: `raftcoord up`, `serve` and `demo`."""

import contextlib
import signal
import time
from typing import Final

import click

from raftcoord.cli.exits import CommandError, Exit, interrupt
from raftcoord.cli.library_warnings import stop_showing_library_warnings
from raftcoord.cli.output import echo_best_effort
from raftcoord.client.addresses import ADDRESS_ENVIRONMENT, PORT_DEFAULT
from raftcoord.client.token_source import TOKEN_ENVIRONMENT
from raftcoord.local.local_cluster import LocalCluster
from raftcoord.local.replica_process import ProcessState
from raftcoord.local.shared_cluster import UP, register_cluster
from raftcoord.runtime.socket_owner import supports_peer_uid
from raftcoord.runtime.system import process

_WATCH_INTERVAL_S: Final = 0.5
_RESTARTS_MAX: Final = 5  # the count resets when a replica stays up for `_STABLE_S`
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
    "--data-dir",
    type=click.Path(file_okay=False),
    help="Persist the data in this directory.  [default: discard on exit]",
)
@click.option(
    "--port",
    type=click.IntRange(0, 65_526),
    help=f"Port of the first replica; 0 picks a free port.  [default: {PORT_DEFAULT}, or a free port if "
    "it is taken]",
)
@click.option(
    "--host",
    metavar="HOST",
    help="Serve other machines on this hostname or IP address. Turns authentication on, and prints a token.",
)
def up(replicas: int, data_dir: str | None, port: int | None, host: str | None) -> None:
    """Run a local development cluster until interrupted.

    Prints the cluster address and restarts replicas that exit. `Client()` and the CLI discover the cluster
    automatically when you run them on this machine, except with --host. With --data-dir, the data is kept
    for the next run.
    """
    signal.signal(process.STOP_SIGNAL, interrupt)
    try:
        port_preferred = PORT_DEFAULT if port is None else 0
        with LocalCluster(
            replicas, data_dir, port=port or 0, port_preferred=port_preferred, host=host
        ) as cluster:
            echo_best_effort(
                "1 replica is up. Ctrl-C stops it."
                if replicas == 1
                else f"{replicas} replicas are up. Ctrl-C stops them."
            )
            echo_best_effort(process.export_command(ADDRESS_ENVIRONMENT, cluster.address))
            if cluster.token is not None:  # discovery is of no use: it supplies no token
                echo_best_effort(process.export_command(TOKEN_ENVIRONMENT, cluster.token))
            elif not register_cluster(UP, cluster.address):
                echo_best_effort(
                    "Set this variable for your clients: they cannot discover this cluster automatically."
                )
            if cluster.token is None and not supports_peer_uid():
                echo_best_effort(
                    "Other users of this machine can also connect until the cluster has a token."
                )
            _supervise(cluster)
    except KeyboardInterrupt:
        return
    raise CommandError("all replicas have exited")


def _supervise(cluster: LocalCluster) -> None:
    """Restart replicas that exit, with backoff. Return once every replica has used up its restarts."""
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
                echo_best_effort(f"{what}. Restarting it")
                with contextlib.suppress(OSError):  # the next poll finds it still down
                    cluster.restart(index, wait=False)
            else:
                down.add(index)
                echo_best_effort(f"{what}. It failed too often, and stays down until the next `raftcoord up`")


def _exit_reason(cluster: LocalCluster, index: int) -> str:
    """Describe why a replica is down. Its last log line explains an exit, but not a kill."""
    code = cluster.exit_code(index)
    if code is None:
        return "could not be started"
    if code < 0:
        return f"was killed by signal {-code}"
    return f"exited with code {code}: {cluster.logs(index, 1)}"


@click.command(
    context_settings={"ignore_unknown_options": True, "allow_extra_args": True},
    add_help_option=False,
    epilog="\b\nExample:\n  raftcoord serve --config replica.toml",
)
@click.argument("arguments", nargs=-1, type=click.UNPROCESSED)
def serve(arguments: tuple[str, ...]) -> int:
    """Run a replica in the foreground.

    See `raftcoord serve --help` for its options.
    """
    from raftcoord.server.__main__ import main  # no other command needs the server

    stop_showing_library_warnings()  # they would bypass the replica's log format and redaction
    try:
        return main(list(arguments))
    except SystemExit as end:  # raised by argparse for --help and for invalid flags
        return end.code if isinstance(end.code, int) else Exit.USAGE


@click.command(epilog="\b\nExample:\n  raftcoord demo")
def demo() -> int:
    """Demonstrate failover: kill the leader while ten workers run.

    Starts three replicas, kills the leader with SIGKILL in the middle of each part, and prints the workers'
    results. Exits with 0 if nothing was lost, duplicated or stuck.
    """
    from raftcoord.demo.main import run_demo

    return Exit.OK if run_demo() else Exit.NO
