"""Linearizability checking with deletes, without a search.

A recorded delete repeats a value, so the checker has to search, and can end `UNDECIDED`. If all other calls
are reads and unique writes, make each delete unique, and leave out the reads of a missing key. A violation in
the remaining history is real. A pass does not cover the reads that you left out.

Prints:
    linearizable: False
"""

from collections.abc import Iterable
from dataclasses import replace

from raftcoord.testing import Operation, Read, Recorder, Register, Write, check


def with_unique_deletes(history: Iterable[Operation]) -> list[Operation]:
    return [
        replace(call, input=Write(("deleted", number))) if call.input == Write(None) else call
        for number, call in enumerate(history)
        if (call.input, call.output) != (Read(), None)
    ]


recorder = Recorder()
store: dict[str, int] = {}
recorder.call(Write(1), store.__setitem__, "x", 1)
cache = dict(store)
recorder.call(Write(None), store.clear)
recorder.call(Read(), cache.get, "x")  # returns the deleted value
print("linearizable:", bool(check(Register(), with_unique_deletes(recorder.history()))))
