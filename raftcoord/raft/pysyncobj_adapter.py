"""The whole border to PySyncObj, which elects: it has the role, the term, the vote and the leader.

An election of r2, after r1 has crashed. `elections.py` decides when each of these may happen:

    r2  become_candidate()          term 8, votes for itself, asks the others for their votes
    r3  vote(r2, request)           learns term 8, stores its vote, answers; or says nothing
    r2  count_vote(r3, vote)        a majority: adds the first entry of its term, and leads
    r3  follow(r2, 8)               at its first append
    r1  learn_term(8)               comes back with term 7: a candidate or leader of that is none any more

What each method of the library does, and what we rely on:

    _onTick                         if the deadline has passed, it begins an election, in this call. It is not
                                    called on a leader, for which `replication.py` has the rules
    __onMessageReceived             request_vote: gives one vote a term, to a log that is not shorter
                                    response_vote: counts, whoever sends it, and however often
                                    timeout_now: if the leader has sent it, the deadline has passed
                                    append_entries without a place in the log: follows the sender
    __onBecomeLeader                adds an entry of the new term to the log
    __setCurrentTerm, __setState    store the term and the vote in the log; tell the role

Next and match indexes, appends, commits and heartbeats are not the library's business (`replication.py`), and
neither are sockets, snapshots, commands and changes of members.

Private names of the library are used. That is safe only with the source that was tested, so a digest is
compared at import. The library reads time through a module-level function. One process may run several
replicas. So that function is replaced by one that reads the clock of the replica that runs on this thread.

Invariants:
  1. Only the tested source of the library runs, and no other file uses a name of it. (Messages between
     replicas have some, because released replicas do.)
  2. Every call of the library runs with the replica's own clock (`use_clock`).
  3. The library counts exactly those who are voters by this replica's own log (`set_voters`).
  4. The import of the library does not change the rest of the process.
"""

from __future__ import annotations

import _socket
import hashlib
import logging
import socket
import threading
import zlib
from collections.abc import Callable, Collection, Iterator
from contextlib import contextmanager
from operator import attrgetter
from pathlib import Path
from typing import Any, Final, TypeAlias

import pysyncobj.syncobj as syncobj
from pysyncobj import SyncObj, SyncObjConf
from pysyncobj.node import Node
from pysyncobj.transport import Transport

from raftcoord.raft.interface import EngineConfig, Role
from raftcoord.runtime import Clock, Runtime
from raftcoord.runtime.rng import draw_timeout_s
from raftcoord.storage.errors import ConsensusError
from raftcoord.storage.journal.journal import Journal

# Importing the library replaces these by versions that work on Windows only.
socket.inet_ntop, socket.inet_pton = _socket.inet_ntop, _socket.inet_pton

TESTED_VERSION: Final = "0.3.17"
TESTED_DIGEST: Final = "e8bdf06797085d734df86e24ab4802fe87893dff77268565ec036f7ad4a1cfe4"
_FAST_ELECTION_TIMEOUT_S: Final = (0.06, 0.12)
Messages: TypeAlias = "list[tuple[str, dict[str, Any]]]"  # with their receivers
_ROLES: Final = (Role.FOLLOWER, Role.CANDIDATE, Role.LEADER)


class UntestedLibraryError(ConsensusError, ImportError):
    """The installed PySyncObj is not the one that the engine was tested with."""


def check_source(source: bytes) -> None:
    """Refuse every source of the library except the tested one.

    Raises:
        UntestedLibraryError: the digest differs.
    """
    digest = hashlib.sha256(source).hexdigest()
    if digest != TESTED_DIGEST:
        raise UntestedLibraryError(
            f"the installed pysyncobj is not the tested release {TESTED_VERSION} "
            f"(sha256 of syncobj.py is {digest}, expected {TESTED_DIGEST}); "
            f"install it with: pip install --force-reinstall pysyncobj=={TESTED_VERSION}"
        )


check_source(Path(syncobj.__file__).read_bytes())
logging.getLogger("pysyncobj").setLevel(logging.CRITICAL)

_local = threading.local()
_library_create_journal = syncobj.createJournal


def _now() -> float:
    now: float = _local.clock.now()
    return now


syncobj.monotonicTime = _now


def use_clock(clock: Clock) -> None:
    """Make the library on this thread use `clock` from now on."""
    _local.clock = clock


class PeerNode(Node):  # type: ignore[misc]
    """A member by name; the library often looks nodes up in sets and dicts.

    Its hash is the same in every process, so that the library's sets have the same order everywhere.
    """

    id = property(attrgetter("_id"))  # read often, so without a function in between

    def __init__(self, name: str) -> None:
        super().__init__(name)
        self._hash = zlib.crc32(name.encode())

    def __hash__(self) -> int:
        return self._hash

    def __eq__(self, other: object) -> bool:
        return self is other or (isinstance(other, Node) and self._id == other.id)


class _JournalAdapter:
    """The log, with the names that the library has for it. It is not told what is committed."""

    def __init__(self, journal: Journal) -> None:
        self._journal = journal

    def __getitem__(self, item: Any) -> Any:
        return self._journal[item]

    def __len__(self) -> int:
        return len(self._journal)

    def add(self, command: bytes, index: int, term: int) -> None:
        self._journal.add(command, index, term)

    def getCurrentTerm(self) -> int:
        return self._journal.term

    def getVotedForNodeId(self) -> str | None:
        return self._journal.vote

    def setCurrentTerm(self, term: int, vote: str | None) -> None:
        self._journal.set_hard_state(term, vote)

    def getRaftCommitIndex(self) -> int:
        return self._journal.commit_index

    def _ignore(self, *_arguments: object) -> None:
        """Do nothing."""

    setRaftCommitIndex = onOneSecondTimer = _ignore  # noqa: N815


@contextmanager
def _log_for_construction(journal: Journal) -> Iterator[None]:
    """Make a core that is constructed inside the block use this log instead of the library's own."""
    syncobj.createJournal = lambda _file: _JournalAdapter(journal)
    try:
        yield
    finally:
        syncobj.createJournal = _library_create_journal


class _NullPoller:
    """Replaces the library's socket poller, because the event loop does that work."""

    def poll(self, _timeout: float) -> None:
        """Do nothing."""


class _VoteTransport(Transport):  # type: ignore[misc]
    """Collects the messages of the library. All that are left are votes, and requests for them."""

    def __init__(self) -> None:
        super().__init__(None, None, [])
        self._sent: list[tuple[str, dict[str, Any]]] = []

    def send(self, node: PeerNode, message: dict[str, Any]) -> bool:
        self._sent.append((node.id, message))
        return True

    def take(self) -> list[tuple[str, dict[str, Any]]]:
        sent, self._sent = self._sent, []
        return sent


class RaftCore(SyncObj):  # type: ignore[misc]
    """One replica's part in elections. Methods that return messages return those to send.

    Args:
        name: this replica's id.
        journal: the durable log, already recovered.
        role_changed: called with (old, new) in the middle of a message or of the start of an election.

    Attributes:
        leads: whether its role is that of the leader; for what each write passes.
        hurries_until: until then, elections have short timeouts.
    """

    role: Role = Role.FOLLOWER
    _SyncObj__raftElectionDeadline: float
    is_leader = False
    fast_election_until = float("-inf")
    # Read often, so without a function in between.
    term: int = property(attrgetter("_SyncObj__raftCurrentTerm"))  # type: ignore[assignment]

    def __init__(
        self,
        name: str,
        config: EngineConfig,
        runtime: Runtime,
        journal: Journal,
        role_changed: Callable[[Role, Role], None],
    ) -> None:
        self._journal, self._on_role_changed = journal, role_changed
        self._clock, self._rng, self._timeout_s = (
            runtime.clock,
            runtime.rng,
            config.election_timeout_ms / 1000,
        )
        self._votes = _VoteTransport()
        conf = SyncObjConf(
            autoTick=False,
            dynamicMembershipChange=False,
            commandsWaitLeader=False,
            onStateChanged=self._state_changed,
            pollerType="select",
        )
        use_clock(self._clock)
        with _log_for_construction(journal):
            super().__init__(PeerNode(name), [], conf, transport=self._votes)
        self._poller = _NullPoller()
        self._SyncObj__needLoadDumpFile = False

    def __repr__(self) -> str:
        journal = self._journal
        return (
            f"<RaftCore {self.role.value} term={self.term} leader={self.leader} "
            f"commit={journal.commit_index} applied={journal.applied_index} last={journal.last_index}>"
        )

    def _state_changed(self, _old: int, new: int) -> None:
        old, self.role = self.role, _ROLES[new]
        self.is_leader = self.role is Role.LEADER
        self._on_role_changed(old, self.role)

    @property
    def leader(self) -> str | None:
        node = self._SyncObj__raftLeader
        return None if node is None else node.id

    @property
    def transfer_requested(self) -> bool:
        """Whether the leader has asked this replica to take over."""
        requested: bool = self._SyncObj__transferInProgress
        return requested

    def clear_transfer(self) -> None:
        """Whoever has asked this replica to take over does not lead any more."""
        self._SyncObj__transferInProgress = False

    @property
    def election_deadline(self) -> float:
        return self._SyncObj__raftElectionDeadline

    @election_deadline.setter
    def election_deadline(self, at: float) -> None:
        self._SyncObj__raftElectionDeadline = at

    def set_voters(self, voters: Collection[str]) -> None:
        """Ask and count these from now on, and this replica."""
        counted = {PeerNode(voter) for voter in voters}
        is_same = counted == self.otherNodes
        self._SyncObj__otherNodes = counted
        if self.role is Role.CANDIDATE and not is_same:
            # Its votes were counted against other voters: it has to ask again.
            self._SyncObj__setState(_ROLES.index(Role.FOLLOWER))

    def observe_term(self, term: int) -> None:
        """Another replica is in this term: if it is newer, follow nobody, and vote anew."""
        if term > self.term:
            self._SyncObj__setCurrentTerm(term, None)
            self.step_down()

    def become_candidate(self) -> Messages:
        """Begin an election; the deadline must have passed. The only voter leads at once."""
        use_clock(self._clock)
        self.doTick(0.0)
        return self._votes.take()

    def handle_vote_request(self, candidate: str, request: dict[str, Any]) -> Messages:
        """Answer a candidate that asks for a vote, if it gets that."""
        return self._handle(candidate, request)

    def count_vote(self, voter: str, vote: dict[str, Any]) -> None:
        """A voter has given this candidate its vote; tell it once."""
        self._handle(voter, vote)

    def on_timeout_now(self, leader: str, request: dict[str, Any]) -> None:
        """The leader asks this replica to take over: if it still leads, the deadline has passed now."""
        self._handle(leader, request)

    def _handle(self, peer: str, message: dict[str, Any]) -> Messages:
        """Give one message from a peer to the library, which believes it."""
        use_clock(self._clock)
        self._votes._onMessageReceived(PeerNode(peer), message)
        return self._votes.take()

    def become_follower(self, leader: str, term: int) -> None:
        """Accept the leader of a term. The log stays as it is, because this message names no place in it."""
        if self.role is Role.FOLLOWER and self.term == term and self.leader == leader:
            if not self._SyncObj__transferInProgress:  # all that the library would do
                self.election_deadline = self._clock.now() + self._SyncObj__generateRaftTimeout()
            return
        self._handle(leader, {"type": "append_entries", "term": term, "commit_index": 0})

    def postpone_election(self, by_s: float) -> None:
        """The leader was heard again after so long: the same timeout begins anew."""
        self._SyncObj__raftElectionDeadline += by_s

    def step_down(self) -> None:
        """As leader, lead no more; the next leader is unknown."""
        self._SyncObj__setState(_ROLES.index(Role.FOLLOWER))
        self._SyncObj__raftLeader = None

    # Methods of the library that are overridden.

    def _SyncObj__connectedToAnyone(self) -> bool:
        return True  # `elections.py` has decided that already

    def _SyncObj__generateRaftTimeout(self) -> float:
        is_fast = self._clock.now() < self.fast_election_until
        shortest_s, longest_s = (
            _FAST_ELECTION_TIMEOUT_S if is_fast else (self._timeout_s, 2 * self._timeout_s)
        )
        return draw_timeout_s(self._rng, shortest_s, longest_s)

    def _leave_to_engine(self) -> None:
        """Do nothing: the engine sends and applies entries, and compacts the log."""

    _SyncObj__sendAppendEntries = _leave_to_engine
    _SyncObj__applyLogEntries = _leave_to_engine
    _SyncObj__tryLogCompaction = _leave_to_engine
    _checkCommandsToApply = _leave_to_engine  # noqa: N815
