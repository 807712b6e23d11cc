"""Checks on the calls of the HTTP clients, beyond the workload's own."""

from collections import Counter
from collections.abc import Iterable, Iterator, Sequence
from typing import Final

from jepsen_tests.history import Call
from jepsen_tests.workloads.workload import Problem
from raftcoord.protocol.errors import Indeterminate

HTTP_WORKLOADS: Final = ("groups", "lock", "queue", "register")
FAILURES_MIN: Final = 10  # a rare function may meet a fault in each of its few calls


class ContractViolated(Indeterminate):
    """A gateway gave a response that the documentation of the HTTP API rules out."""


def check_contract(calls: Iterable[Call]) -> Iterator[Problem]:
    """Yield a problem for each call that ended with `ContractViolated`."""
    for call in calls:
        if (call.error or "").startswith(ContractViolated.__name__):
            yield Problem(what="HTTP API", text=f"{call.f} {call.key}: {call.error}", calls=[call])


def check_http_coverage(calls: Sequence[Call]) -> Iterator[str]:
    """Yield a doubt if a function never got a result over HTTP, or if the clients shared no object."""
    http = [call for call in calls if call.is_http]
    succeeded = [call for call in http if call.type == "ok" or call.is_refused]
    working = {call.f for call in succeeded}
    for f, count in sorted(Counter(call.f for call in http).items()):
        if f not in working and count >= FAILURES_MIN:
            yield f"all {count} calls of {f} over HTTP failed"
    python_keys = {call.key for call in calls if call.type == "ok" and not (call.is_http or call.is_final)}
    if python_keys.isdisjoint(call.key for call in succeeded):
        yield "no object was used by both HTTP and Python clients"
