"""Broken variants of the command line and of the tools of operators."""

from __future__ import annotations

from collections.abc import Iterator

from broken.registry import patched, variant
from raftcoord.admin import discovery, observer
from raftcoord.cli import app
from raftcoord.cli.exits import Exit


@variant
def failed_command_says_nothing() -> Iterator[None]:
    """A command that fails has an exit code, and no text."""
    with patched(app, report_error=lambda error: Exit.NO):
        yield


@variant
def request_of_operator_not_repeated() -> Iterator[None]:
    """If the leader has changed, a request of an operator fails instead of going to the next one."""
    with patched(discovery, _RETRYABLE_CODES=frozenset()):
        yield


@variant
def operators_wait_for_a_leader_that_was_cut_off() -> Iterator[None]:
    """Whoever has asked a leader waits for its answer, also if another one leads by now."""
    with patched(observer, LEADER_RECHECK_S=1000):
        yield
