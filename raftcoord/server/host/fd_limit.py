"""How many files a replica may have open, and how they are shared out.

Each connection is an open file for the system, and so is each part of the log. If strangers could take the
last one, the replica would have none for its next part, and would have to stop.

Invariants:
  1. What all listeners keep open together, and what the replica needs itself, is at most `FdBudget.files`. That
     many the system allows, or the replica says so when it starts.
"""

from __future__ import annotations

import contextlib
import logging
import resource
from typing import Final

import msgspec

from raftcoord.raft.engine import PEER_FILES
from raftcoord.runtime.listener import ListenerLimits

INTERNAL_FILES: Final = (
    128  # the log, snapshots, look-ups, listening sockets, and what the system has not closed yet
)
OPS_REQUESTS_MAX: Final = 64  # connections that the ops port serves at a time
# Accept only a few connections per turn, so that a flood on the ops port does not stall the replica.
# A probe still gets through a full accept queue within a second.
OPS_BOUNDS: Final = ListenerLimits(pending_max=32, accepts_per_turn=2, grace_s=0.0, accept_pause_s=0.001)
OPS_FILES: Final = OPS_REQUESTS_MAX + OPS_BOUNDS.pending_max
_RESERVE_DIVISOR: Final = (
    8  # of the files for clients, if there are too few: for those that wait, and for the surplus
)
_CLIENTS_MIN: Final = 8

logger = logging.getLogger(__name__)


class FdBudget(msgspec.Struct, frozen=True):
    """What the listener for clients may keep open.

    Attributes:
        clients: the limit of connections.
        surplus: those over it, which wait for their refusal, or are let in all the same (`server/net/connection_table.py`).
        waiting: connections that are not made yet.
    """

    clients: int
    surplus: int = 256
    waiting: int = ListenerLimits().pending_max

    @property
    def files(self) -> int:
        """How many files the replica needs with these."""
        return self.clients + self.surplus + self.waiting + PEER_FILES + OPS_FILES + INTERNAL_FILES


def fit_fd_budget(files: int, wanted: FdBudget) -> FdBudget:
    """Return what can be had of the wanted shares if the system allows so many files."""
    if files >= wanted.files:
        return wanted
    left = max(_CLIENTS_MIN, files - PEER_FILES - OPS_FILES - INTERNAL_FILES)
    surplus, waiting = (
        min(wanted.surplus, left // _RESERVE_DIVISOR),
        min(wanted.waiting, left // _RESERVE_DIVISOR),
    )
    return FdBudget(min(wanted.clients, left - surplus - waiting), surplus, waiting)


def raise_file_limit(connections_max: int) -> FdBudget:
    """Have the system allow as many open files as are needed; return the shares that it makes possible."""
    wanted = FdBudget(connections_max)
    soft, hard = resource.getrlimit(resource.RLIMIT_NOFILE)
    if soft == resource.RLIM_INFINITY or soft >= wanted.files:
        return wanted
    allowed = wanted.files if hard == resource.RLIM_INFINITY else min(wanted.files, hard)
    with contextlib.suppress(OSError, ValueError):
        resource.setrlimit(resource.RLIMIT_NOFILE, (allowed, hard))
        soft = allowed
    fd_budget = fit_fd_budget(soft, wanted)
    if fd_budget != wanted:
        logger.warning(
            "file_limit_low files=%d needed=%d connections_max=%d wanted=%d",
            soft,
            wanted.files,
            fd_budget.clients,
            connections_max,
        )
    return fd_budget
