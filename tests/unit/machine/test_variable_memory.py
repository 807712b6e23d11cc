"""The memory that a plain variable takes, apart from its name, value and table slots."""

import sys

from msgspec.structs import astuple

from raftcoord.objects.variable.operations import Set
from raftcoord.protocol.values import pack_name, pack_value
from tests.support.machine_harness import Client, Harness

NAME, VALUE = pack_name("results/1"), pack_value(b"x" * 100)


def test_plain_variable_allocates_only_80_byte_record_and_revision(harness: Harness, client: Client) -> None:
    client.send(Set(NAME, VALUE))
    written = harness.machine._context.kinds["variables"].table[NAME]
    harness.restore()
    for variable in written, harness.machine._context.kinds["variables"].table[NAME]:
        assert sys.getsizeof(variable) <= 80
        assert set(astuple(variable)) == {NAME, VALUE, variable.mark, variable.revision, None}
