"""Client sessions and request deduplication (Raft paper, section 8; thesis, 6.3).

A session caches each command's result under its sequence number, so that a retry gets the same result and is
not applied again. The client confirms the results that it has received, which evicts them and raises the
*floor*: the sequence number up to which every command counts as a duplicate. See docs/internals/protocol.md.
This makes retries idempotent: at-most-once execution, which Raft's authors call exactly-once semantics.

Invariants:
  1. A sequence number is applied at most once. It is either cached, waiting, at or below the floor, or new.
  2. The result of a registered wait survives the floor until the client confirms it explicitly.
  3. A loan lasts exactly as long as the cached result that carries it.
  4. `size_bytes` includes the fixed cost of `counted_results` results. `payload_bytes` has the additional
     cost of each result's payload and loan.
"""

from collections.abc import Mapping, Sequence
from typing import Any, Final, Protocol, TypeAlias

from raftcoord.machine.outcome import STALE, WAITING, Result
from raftcoord.machine.sizes import FIXED_SIZE_TYPES, SLOT_BYTES, size_of, size_of_stored
from raftcoord.machine.wait_queue import Kind, Waiter
from raftcoord.protocol.operation import Operation
from raftcoord.protocol.sessions import Origin

OPEN_SEQUENCES_MAX: Final = 100_000

Hold: TypeAlias = tuple[Kind, bytes]  # the object's kind and name


class Loan(Protocol):
    """An unconfirmed delivery: items that `kind` has sent to a client, and requeues if the session ends."""

    @property
    def kind(self) -> Kind: ...

    @property
    def size_bytes(self) -> int:
        """The loan's size in the store, as the list element `[sequence, kind tag, fields]`."""

    def fields(self) -> list[Any]:
        """Return the snapshot fields."""


class StoredOrigin:
    """A session's host and process. Snapshots keep it in a table of its own, after the sessions."""

    __slots__ = ("mark", "parts", "session_id", "size_bytes")
    tag: Final = "origins"

    def __init__(self, session_id: int, origin: Origin) -> None:
        self.session_id, self.parts = session_id, {"host": origin.host, "pid": origin.pid}
        self.mark = -1  # it never changes, so every snapshot reads it in place
        self.size_bytes = size_of_stored(self.fields())  # counts toward its session

    def fields(self) -> list[Any]:
        """Return the snapshot fields."""
        return [self.session_id, self.parts]


class Session:
    """A session's cached results, waits, loans and holds. Call `Context.touch` before changing it."""

    __slots__ = (
        "client_name",
        "counted_results",
        "floor",
        "has_expired",
        "holds",
        "id",
        "interruption",
        "is_ending",
        "is_reader",
        "loans",
        "mark",
        "nonce",
        "origin",
        "payload_bytes",
        "registered",
        "results",
        "size_bytes",
        "token",
        "ttl_ms",
        "waits",
        "waits_bytes",
    )

    def __init__(
        self, session_id: int, nonce: bytes, ttl_ms: int, client_name: str, mark: int, token: str = ""
    ) -> None:
        self.id = session_id
        self.nonce = nonce
        self.ttl_ms = ttl_ms
        self.client_name = client_name
        self.token = token  # the principal that opened the session
        self.origin: StoredOrigin | None = None
        self.mark = mark
        self.is_ending = False  # accepts no more commands, and is removed with its last wait
        self.has_expired = False  # why it is ending; False before cluster version 5
        self.is_reader = False  # has a read-only token: see `reader_quota.py`
        # The sequence number and time of an interrupted job's nack. Only for monitoring; not in snapshots.
        self.interruption: tuple[int, int] | None = None
        self.size_bytes = self.waits_bytes = 0
        self.floor = 0
        self.results: dict[int, Result] = {}
        self.payload_bytes: dict[int, int] = {}
        self.counted_results = 0
        self.registered: set[int] = set()  # completed waits, exempt from the floor; never iterated
        self.waits: dict[int, Waiter] = {}
        self.loans: dict[int, Loan] = {}  # in delivery order
        # By fencing token. Snapshots store holds in the objects, so the order differs after a restore.
        self.holds: dict[int, Hold] = {}

    def __repr__(self) -> str:
        return (
            f"<Session {self.id} floor={self.floor} results={len(self.results)} "
            f"waits={len(self.waits)} loans={len(self.loans)} holds={len(self.holds)}>"
        )

    def confirm(self, acked: int | list[int]) -> Sequence[Loan]:
        """Evict the results that a command's `acked` field confirms, and return the loans that this
        settles.
        """
        if acked == self.floor + 1 and not (self.payload_bytes or self.loans or self.registered):
            self.results.pop(acked, None)  # fast path: the client confirms just its previous call
            self.floor = acked
            return ()
        ended: list[Loan] = []
        floor, listed = (acked, ()) if isinstance(acked, int) else (acked[0], acked[1:])
        if floor > self.floor:
            # Iterate over whichever is shorter: the range that the floor passes, or the cached results.
            is_near = floor - self.floor <= len(self.results)
            for sequence in range(self.floor + 1, floor + 1) if is_near else list(self.results):
                if sequence <= floor and sequence not in self.registered:
                    self._drop(sequence, ended)
            self.floor = floor
        for sequence in listed:
            # Above the floor, only the cached result stops a late duplicate from being applied again, so keep
            # it.
            if sequence <= self.floor and sequence in self.registered:
                self.registered.discard(sequence)
                self.size_bytes -= SLOT_BYTES
                self._drop(sequence, ended)
        return ended

    def _drop(self, sequence: int, ended: list[Loan]) -> None:
        self.results.pop(sequence, None)
        if self.payload_bytes:
            self.size_bytes -= self.payload_bytes.pop(sequence, 0)
        if sequence in self.loans:
            ended.append(self.loans.pop(sequence))

    def is_duplicate(self, sequence: int) -> bool:
        """Whether this sequence number has already been applied, or can no longer be."""
        return sequence <= self.floor or sequence in self.results or sequence in self.waits

    def deduplicate(self, sequence: int) -> Result | None:
        """Return None for a new sequence number.

        For a duplicate, return the cached result, WAITING, or STALE if the result was evicted.
        """
        result = self.results.get(sequence)
        if result is not None:
            return result
        if sequence in self.waits:
            return WAITING
        return STALE if sequence <= self.floor else None

    def add_loan(self, sequence: int, loan: Loan) -> int:
        """Attach a loan to the result with this sequence number, and return the loan's size in bytes."""
        self.loans[sequence] = loan
        self.payload_bytes[sequence] = self.payload_bytes.get(sequence, 0) + loan.size_bytes
        return loan.size_bytes

    def has_room_for(self, operation: Operation[Any]) -> bool:
        """Whether the limit on unconfirmed results and waits allows this operation.

        Operations that release something get twice the limit, so that a full session can still cancel its
        waits.
        """
        count = len(self.results) + len(self.waits)
        return count < OPEN_SEQUENCES_MAX or (operation.gives_back and count < 2 * OPEN_SEQUENCES_MAX)

    def fields(self) -> list[Any]:
        """Return the snapshot fields. Waits and holds are stored with their objects instead."""
        return [
            self.id,
            self.nonce,
            self.ttl_ms,
            self.client_name,
            self.floor,
            list(self.results.items()),
            sorted(self.registered),
            [[sequence, loan.kind.tag, loan.fields()] for sequence, loan in self.loans.items()],
            # Neither field exists before cluster version 2.
            *([self.token, True] if self.is_ending else [self.token] if self.token else []),
            *([True] if self.has_expired else []),
        ]

    @classmethod
    def decode(cls, fields: list[Any], mark: int, kinds: Mapping[str, Any]) -> Session:
        """Rebuild a session from its snapshot fields. `kinds` maps tags to object kinds."""
        session_id, nonce, ttl_ms, client_name, floor, results, registered, loans, *rest = fields
        session = cls(session_id, nonce, ttl_ms, client_name, mark, *rest[:1])
        session.is_ending = len(rest) > 1
        session.has_expired = len(rest) > 2
        session.floor = floor
        session.results = {sequence: (code, payload) for sequence, (code, payload) in results}
        session.counted_results = len(results)
        session.registered = set(registered)
        session.payload_bytes = {
            sequence: size_of(payload)
            for sequence, (_, payload) in results
            if type(payload) not in FIXED_SIZE_TYPES
        }
        for sequence, tag, loan in loans:
            session.add_loan(sequence, kinds[tag].decode_loan(loan))
        return session
