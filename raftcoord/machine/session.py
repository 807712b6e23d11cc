"""One client's session: its stored answers, its waits and its holds.

Invariants (see docs/protocol.md, "How the machine applies a command"):
  1. A sequence is applied once: it is stored, waiting, at or below the floor, or new.
  2. The answer of a registered wait outlives the floor until the client lists it as confirmed.
  3. A loan lasts exactly as long as the stored answer that carries it.
  4. `size_bytes` counts `counted_results` bare answers; `payload_bytes` has what some take beside that, with
     their loans.
"""

from __future__ import annotations

from collections.abc import Mapping, Sequence
from typing import Any, Final, Protocol, TypeAlias

from raftcoord.machine.outcome import STALE, WAITING, Result
from raftcoord.machine.sizes import FIXED_SIZE_TYPES, SLOT_BYTES, size_of
from raftcoord.machine.wait_queue import Kind, Waiter
from raftcoord.protocol.operation import Operation

OPEN_SEQUENCES_MAX: Final = 100_000

Hold: TypeAlias = tuple[Kind, bytes]  # the kind of the object, and its name


class Loan(Protocol):
    """Items that an answer brought to a session, until the session confirms it; `kind` lent them."""

    @property
    def kind(self) -> Kind: ...

    @property
    def size_bytes(self) -> int:
        """How many bytes of the store it takes, as `[sequence, tag of the kind, fields]` in a list."""

    def fields(self) -> list[Any]:
        """Return the loan as plain values."""


class Session:
    """State of one session. Change it only after `Context.touch`."""

    __slots__ = (
        "client_name",
        "counted_results",
        "floor",
        "holds",
        "id",
        "is_ending",
        "is_reader",
        "loans",
        "mark",
        "nonce",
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
        self.token = token  # the name of the token that its client has proved
        self.mark = mark
        self.is_ending = False  # it can do nothing any more, and goes with its last wait
        self.is_reader = False  # its token permits only to read: see `reader_quota.py`
        self.size_bytes = self.waits_bytes = 0
        self.floor = 0
        self.results: dict[int, Result] = {}
        self.payload_bytes: dict[int, int] = {}
        self.counted_results = 0
        self.registered: set[int] = set()  # answered waits that the floor must not drop; never iterated
        self.waits: dict[int, Waiter] = {}
        self.loans: dict[int, Loan] = {}  # in the order of the answers
        # By fence. Snapshots have them in the objects. In the order of the grants, but not after a restore.
        self.holds: dict[int, Hold] = {}

    def __repr__(self) -> str:
        return (
            f"<Session {self.id} floor={self.floor} answers={len(self.results)} waits={len(self.waits)} "
            f"loans={len(self.loans)} holds={len(self.holds)}>"
        )

    def confirm(self, acked: int | list[int]) -> Sequence[Loan]:
        """Apply an `acked` field; return the loans that it ends."""
        if acked == self.floor + 1 and not (self.payload_bytes or self.loans or self.registered):
            self.results.pop(acked, None)  # one answer more, as after most calls
            self.floor = acked
            return ()
        ended: list[Loan] = []
        floor, listed = (acked, ()) if isinstance(acked, int) else (acked[0], acked[1:])
        if floor > self.floor:
            # The shorter way: through the sequences that the floor passes, or through all that have answers.
            is_near = floor - self.floor <= len(self.results)
            for sequence in range(self.floor + 1, floor + 1) if is_near else list(self.results):
                if sequence <= floor and sequence not in self.registered:
                    self._drop(sequence, ended)
            self.floor = floor
        for sequence in listed:
            # Above the floor only the stored answer keeps a late duplicate from being applied again.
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
        """Whether a command was applied under this sequence, or can never be."""
        return sequence <= self.floor or sequence in self.results or sequence in self.waits

    def cached_result(self, sequence: int) -> Result:
        """Return the result of a command that was applied before."""
        result = self.results.get(sequence)
        if result is not None:
            return result
        return WAITING if sequence in self.waits else STALE

    def add_loan(self, sequence: int, loan: Loan) -> int:
        """Add what the answer under this sequence lends; return its size in bytes."""
        self.loans[sequence] = loan
        self.payload_bytes[sequence] = self.payload_bytes.get(sequence, 0) + loan.size_bytes
        return loan.size_bytes

    def has_room_for(self, operation: Operation[Any]) -> bool:
        """Whether this operation may be applied before the client confirms more answers.

        Operations that release something have as much room again: a session full of waits can cancel them.
        """
        count = len(self.results) + len(self.waits)
        return count < OPEN_SEQUENCES_MAX or (operation.gives_back and count < 2 * OPEN_SEQUENCES_MAX)

    def fields(self) -> list[Any]:
        """Return the session as plain values; its waits and holds are in the objects."""
        return [
            self.id,
            self.nonce,
            self.ttl_ms,
            self.client_name,
            self.floor,
            list(self.results.items()),
            sorted(self.registered),
            [[sequence, loan.kind.tag, loan.fields()] for sequence, loan in self.loans.items()],
            # Before version 2 there is neither.
            *([self.token, True] if self.is_ending else [self.token] if self.token else []),
        ]

    @classmethod
    def decode(cls, fields: list[Any], mark: int, kinds: Mapping[str, Any]) -> Session:
        """Return the session with these fields; `kinds` are those of objects, by their tags."""
        session_id, nonce, ttl_ms, client_name, floor, results, registered, loans, *rest = fields
        session = cls(session_id, nonce, ttl_ms, client_name, mark, *rest[:1])
        session.is_ending = len(rest) > 1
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
