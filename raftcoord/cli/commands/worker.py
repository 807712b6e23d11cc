"""`raftcoord worker`: runs a Python function for each item of a queue, in supervised processes."""

import os
import sys
from typing import Any, Final

import click

from raftcoord.cli.exits import Exit, reject_on_windows
from raftcoord.cli.options import Duration, ObjectName, address_option, cluster_addresses, root_option
from raftcoord.client.addresses import ADDRESS_ENVIRONMENT, NAMESPACE_ENVIRONMENT, address_from_environment

_EPILOG: Final = """\b
Examples:
  raftcoord worker app:handle --queue jobs --processes 4 --concurrency 8 --grace 30s
  raftcoord worker app:handle --queue-from app:jobs --rate-from app:api_limit

\b
Exit codes:
  0  stopped by a signal, and every job has finished
  1  jobs were interrupted, the token was refused, or the queue was deleted
  2  usage error, or the application cannot be loaded
  3  no cluster address
"""


@click.command(epilog=_EPILOG)
@click.argument("handler", metavar="MODULE:FUNCTION")
@click.option(
    "--queue",
    "queues",
    type=ObjectName(),
    metavar="NAME",
    multiple=True,
    help="A queue to work on. Can be repeated.",
)
@click.option(
    "--queue-from",
    metavar="MODULE:NAME",
    help="A Queue or QueueGroup with its type and options, or a function that returns one.",
)
@click.option("--rate-from", metavar="MODULE:NAME", help="A RateLimit for deliveries, or such a function.")
@click.option("--processes", type=click.IntRange(1, 200), default=1, help="Worker processes.  [default: 1]")
@click.option(
    "--concurrency", type=click.IntRange(1, 10_000), default=1, help="Jobs per process.  [default: 1]"
)
@click.option(
    "--grace",
    type=Duration(),
    default="25s",
    show_default=True,
    help="How long running jobs may finish when their process is stopped or replaced.",
)
@address_option
def worker(processes: int, grace: float, **options: Any) -> int:
    """Run a Python function for each item of a queue.

    The function takes a claim, and may be async. A process that dies is restarted. A process whose job runs
    on after its time limit, a skip or a take-back is replaced, which frees the job's locks.

    After SIGTERM or Ctrl-C, running jobs can finish until --grace ends or a second signal arrives. The
    remaining jobs are killed, and requeued without counting a delivery.
    """
    reject_on_windows("`raftcoord worker` runs")
    if sys.platform == "win32":  # for the type checker
        return Exit.NO
    from raftcoord.cli.worker import messages, supervisor  # `raftcoord --help` imports every command

    if bool(options["queues"]) == bool(options["queue_from"]):
        raise click.UsageError("pass either --queue NAME or --queue-from MODULE:NAME")
    if root_option("address") or not address_from_environment():  # or else clients follow an address file
        os.environ[ADDRESS_ENVIRONMENT] = ",".join(cluster_addresses())
    if (namespace := root_option("namespace")) is not None:
        os.environ[NAMESPACE_ENVIRONMENT] = namespace
    return supervisor.Supervisor(messages.Settings(**options), grace).run(processes)
