"""A simulated database. Each access takes simulated time, during which faults can be injected."""

import asyncio
import copy
import random
from collections.abc import Callable, Iterator
from typing import Any, Final

from raftcoord.testing.world.process import Process
from raftcoord.testing.world.threads import current_process, sleep

ACCESS_S: Final = (0.0005, 0.004)  # the range of latencies in each direction

_NOTHING: Final = object()


class Table:
    """A key-value table that all workers share, and that survives their crashes.

    `table[key]`, `get`, `table[key] = row`, `del` and `keys` work as on a dict. `change` is an atomic
    read-modify-write. Rows are copied in and out, as with a real database. Use `table.aio` in async code.

    Args:
        on_access: called with `(process, injection point, trace line)` for each access.
    """

    def __init__(self, rng: random.Random, on_access: Callable[[Process, str, str], None]) -> None:
        self._rows: dict[Any, Any] = {}
        self._rng, self._on_access = rng, on_access
        self.aio = AioTable(self)

    def __repr__(self) -> str:
        return f"<Table {self._rows!r}>"

    def change(self, key: Any, function: Callable[[Any], Any]) -> Any:
        """Atomically replace a row with `function(row)`, and return the new row.

        `function` receives None if the row does not exist. If it raises, the row is unchanged.
        """
        return self._access(lambda: self._change(key, function), is_write=True)

    def _change(self, key: Any, function: Callable[[Any], Any]) -> tuple[Any, str]:
        row = function(copy.deepcopy(self._rows.get(key)))
        self._rows[key] = copy.deepcopy(row)
        return row, f"changes {key!r} to {row!r:.80}"

    def _read(self, key: Any, default: Any) -> tuple[Any, str]:
        row = copy.deepcopy(self._rows.get(key, default))
        return row, f"reads {key!r}: {'nothing' if row is _NOTHING else repr(row)[:80]}"

    def _write(self, key: Any, row: Any) -> tuple[None, str]:
        self._rows[key] = copy.deepcopy(row)
        return None, f"writes {key!r}: {row!r:.80}"

    def _delete(self, key: Any) -> tuple[None, str]:
        del self._rows[key]
        return None, f"deletes {key!r}"

    def _list(self) -> tuple[list[Any], str]:
        return list(self._rows), f"lists {len(self._rows)} keys"

    def _access(self, work: Callable[[], tuple[Any, str]], *, is_write: bool = False) -> Any:
        low_s, high_s = ACCESS_S
        sleep(self._rng.uniform(low_s, high_s))
        result, text = work()
        process = current_process()
        assert process is not None
        process.loop.program.has_written |= is_write
        self._on_access(process, f"after table: {text.split()[0]}", f"table: {text}")
        sleep(self._rng.uniform(low_s, high_s))
        return result

    def __getitem__(self, key: Any) -> Any:
        row = self.get(key, _NOTHING)
        if row is _NOTHING:
            raise KeyError(key)
        return row

    def get(self, key: Any, default: Any = None) -> Any:
        """Return a copy of the row, or `default` if it does not exist."""
        return self._access(lambda: self._read(key, default))

    def __setitem__(self, key: Any, row: Any) -> None:
        self._access(lambda: self._write(key, row), is_write=True)

    def __delitem__(self, key: Any) -> None:
        self._access(lambda: self._delete(key), is_write=True)

    def keys(self) -> list[Any]:
        """Return the current keys in insertion order."""
        keys: list[Any] = self._access(self._list)
        return keys

    def __iter__(self) -> Iterator[Any]:
        return iter(self.keys())

    def __len__(self) -> int:
        return len(self.keys())

    def __contains__(self, key: Any) -> bool:
        return self.get(key, _NOTHING) is not _NOTHING


class AioTable:
    """The asyncio interface to a `Table`. Accesses do not block the event loop."""

    def __init__(self, table: Table) -> None:
        self._table = table

    async def change(self, key: Any, function: Callable[[Any], Any]) -> Any:
        """Atomically replace a row with `function(row)`, and return the new row; see `Table.change`."""
        return await asyncio.to_thread(self._table.change, key, function)

    async def get(self, key: Any, default: Any = None) -> Any:
        """Return a copy of the row, or `default` if it does not exist."""
        return await asyncio.to_thread(self._table.get, key, default)

    async def set(self, key: Any, row: Any) -> None:
        """Insert or replace a row."""
        await asyncio.to_thread(self._table.__setitem__, key, row)

    async def delete(self, key: Any) -> None:
        """Delete a row. Raises KeyError if it does not exist."""
        await asyncio.to_thread(self._table.__delitem__, key)

    async def keys(self) -> list[Any]:
        """Return the current keys in insertion order."""
        return await asyncio.to_thread(self._table.keys)
