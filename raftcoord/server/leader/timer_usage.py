"""Attributes the work of timers, such as TTLs and delays, to tokens.

An object does not record who wrote it, so a prefix's timers count for the token that has write permission
within that prefix. Of several such tokens, the token with the most requests is charged. `*` does not count.

Invariants:
  1. At most `_NAMED_PREFIXES` prefixes are told apart between two calls of `charge`.
"""

from collections import Counter, defaultdict
from typing import Final

from raftcoord.machine import Machine
from raftcoord.protocol.prefixes import top_prefix_of
from raftcoord.protocol.tokens import ANONYMOUS
from raftcoord.server.net.usage import UsageTable

_TIMER_S: Final = 15e-6  # an estimate
_NAMED_PREFIXES: Final = 100


class TimerUsage:
    """Counts the timers that fire, by prefix."""

    def __init__(self, machine: Machine) -> None:
        self._machine = machine
        self._counts: Counter[bytes] = Counter()
        self._writers: defaultdict[str, list[str]] = defaultdict(list)  # tokens by prefix
        self._indexed: object = None  # the state of the tokens that `_writers` reflects

    def __repr__(self) -> str:
        return f"<TimerUsage prefixes={len(self._counts)}>"

    def count(self, names: list[bytes]) -> None:
        """Count the timers of one batch."""
        counts = self._counts
        for name, count in Counter(filter(None, names)).items():
            prefix = top_prefix_of(name)
            counts[prefix if prefix in counts or len(counts) < _NAMED_PREFIXES else b""] += count

    def charge(self, usage: UsageTable) -> None:
        """Move the counts into the usage table, with a client row for each prefix."""
        while self._counts:
            packed, count = self._counts.popitem()
            prefix = packed.decode(errors="backslashreplace")
            token = max(self._writers_of(prefix), key=usage.requests_of, default=ANONYMOUS)
            usage.charge(token, f"(timers of {prefix})" if prefix else "(timers)", count * _TIMER_S)

    def _writers_of(self, prefix: str) -> list[str]:
        tokens = self._machine.tokens
        if self._indexed != (tokens, tokens.changes):
            self._indexed = tokens, tokens.changes
            self._writers.clear()
            for token in tokens.table.values():
                for written in {pattern[: pattern.find("/") + 1] for pattern in token.rights.writes} - {""}:
                    self._writers[written].append(token.name)
        return self._writers.get(prefix, [])
