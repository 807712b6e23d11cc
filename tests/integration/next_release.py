"""Runs a replica of a made-up future release, which adds one operation and one value type."""

import functools
import sys
from fractions import Fraction
from typing import Any, ClassVar, Final
from unittest import mock

from raftcoord.machine import Machine
from raftcoord.machine.context import Context
from raftcoord.machine.object_kind import ObjectKind
from raftcoord.machine.outcome import Result
from raftcoord.machine.session import Session
from raftcoord.objects.kinds import KINDS
from raftcoord.objects.variable.operations import Get, Versioned
from raftcoord.objects.variable.state import Variables
from raftcoord.protocol.extensions import EXTENSIONS, Extension
from raftcoord.protocol.operation import Blob, Name, Needs, WriteOperation
from raftcoord.protocol.versions import THIS_RELEASE, Release
from raftcoord.server import __main__ as server
from raftcoord.server.replica import ReplicaServer

NEXT: Final = Release("7.0.0", (*THIS_RELEASE.first_releases, "7.0.0"))

FRACTIONS: Final = Extension(
    100, lambda value: [value.numerator, value.denominator], Fraction, since=NEXT.max_version
)


class Exchange(WriteOperation[Versioned], tag=9002):
    """Set the value and return the previous value, or UNSET."""

    needs: ClassVar[Needs] = Needs.WRITE
    since: ClassVar[int] = NEXT.max_version
    name: Name
    value: Blob


class NextVariables(Variables):
    """Variables that also support `Exchange`."""

    def __init__(self, context: Context) -> None:
        super().__init__(context)
        self.on(Exchange, self._exchange)

    def _exchange(self, session: Session, sequence: int, operation: Exchange) -> Result:
        before = self._query_get(Get(operation.name, wait=False))
        assert before is not None
        self._assign(operation.name, operation.value, deadline_ms=0)
        return before


def next_machine() -> Machine:
    """Return an empty state machine of the future release."""
    kinds: list[type[ObjectKind[Any]]] = [NextVariables if kind is Variables else kind for kind in KINDS]
    return Machine(kinds, NEXT)


def main() -> int:
    """Run a replica."""
    EXTENSIONS[Fraction] = FRACTIONS
    make = functools.partial(ReplicaServer, machine=next_machine())
    with mock.patch.object(server, "ReplicaServer", make):
        return server.main()


if __name__ == "__main__":
    sys.exit(main())
