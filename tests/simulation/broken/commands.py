"""Planted bugs in the CLI and the admin tools."""

from collections.abc import Iterator

from raftcoord.admin import discovery, observer
from raftcoord.cli import app
from raftcoord.cli.exits import Exit
from tests.simulation.broken.registry import patched, variant


@variant
def failed_command_prints_no_error() -> Iterator[None]:
    """A failed command sets its exit code but prints no error."""
    with patched(app, report_error=lambda error, *_: Exit.NO):
        yield


@variant
def admin_request_not_retried() -> Iterator[None]:
    """After a leader change, an admin request fails instead of being retried on the new leader."""
    with patched(discovery, _RETRYABLE_CODES=frozenset()):
        yield


@variant
def admin_waits_for_partitioned_leader() -> Iterator[None]:
    """An admin request keeps waiting for the old leader after a new one has been elected."""
    with patched(observer, LEADER_RECHECK_S=1000):
        yield
