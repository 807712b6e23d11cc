"""The routes of the HTTP API. Each class defines a request's validation, schema and operation.

The docstrings appear in the OpenAPI document: the first line is the summary. `executor.py` runs the calls.

Invariants:
  1. Routes and fields are a compatibility promise (`tests/http_api/test_openapi.py`).
  2. Object names are in the body, because proxies and curl rewrite `//`, `..` and `%2F` in paths.
"""

from __future__ import annotations

from typing import Final

from raftcoord.http_api.routes import locks, queues, sessions, topics, transactions, variables
from raftcoord.http_api.routes.base import Call

ROUTES: Final[tuple[type[Call], ...]] = (
    variables.VariableGet,
    variables.VariableSet,
    variables.VariableCompareAndSet,
    variables.VariableAdd,
    variables.VariableDelete,
    variables.VariableWatch,
    variables.VariableSetEphemeral,
    variables.PrefixList,
    variables.PrefixWatch,
    queues.QueuePut,
    queues.QueueSize,
    queues.QueueClaim,
    queues.ClaimAck,
    queues.ClaimNack,
    queues.ClaimReturn,
    locks.LockAcquire,
    locks.LockHolders,
    locks.ElectionAnnounce,
    locks.ElectionLeader,
    locks.SemaphoreAcquire,
    sessions.LeaseRenew,
    sessions.LeaseRelease,
    transactions.Transaction,
    topics.TopicPublish,
    topics.TopicRead,
    topics.TopicStatus,
    locks.RateLimitAcquire,
    sessions.WaitCancel,
)
