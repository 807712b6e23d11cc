"""Celery chords: each member records its result, and a worker that finds the set complete sends the callback.

A chord's objects are under the prefix `chords/GROUP/`:

| name | kind | contents |
|---|---|---|
| `parts` | queue | the result of each finished member, deduplicated by task id |
| `size` | variable | the number of members sent |
| `added` | queue | one item per dynamically added member, deduplicated by task id |
| `ending` | lock | held while a worker sends the callback |
| `ended` | variable | set once the callback or its error has been sent |

Invariants:
  1. A member counts once, however often it runs. Steps of different members never conflict.
  2. A member that is redelivered after a crash finishes what its first run left undone, so with `acks_late`
     no callback is lost. The callback is sent twice only if a worker crashes between sending it and setting
     `ended`.
  3. Each finishing member renews the TTL of all the chord's objects, so a chord may run longer than the TTL.
"""

from __future__ import annotations

import asyncio
import contextlib
from typing import Any, Final

from celery import states
from celery.canvas import maybe_signature
from celery.exceptions import ChordError
from celery.result import GroupResult, allow_join_result
from celery.utils.log import get_logger
from kombu.exceptions import OperationalError

from raftcoord import Lock, LockLost, Queue, ValueTooLarge, Variable, aio

logger = get_logger(__name__)

_LAST_INDEX: Final = 2**62  # sorts members without a group index last


class Chord:
    """The stored state of one chord."""

    def __init__(self, backend: Any, group_id: str) -> None:
        self._backend = backend
        self._group_id = group_id
        self._client = backend.client
        self._prefix = f"chords/{group_id}/"
        self._ttl_s: float | None = getattr(backend, "chord_expires", backend.expires) or None

    def _variable(self, name: str) -> Variable[Any]:
        return Variable(self._prefix + name, client=self._client)

    def _queue(self, name: str) -> Queue[Any]:
        return Queue(self._prefix + name, client=self._client)

    def prepare(self, header: Any) -> None:
        """Reset the chord before its members are sent.

        Save a header with nested groups, whose results are lists.
        """
        self._variable("ended").delete()  # a redelivered task sends its chord again
        if type(header[1]) in (list, tuple):  # a generator must stay lazy: its tasks are sent as it runs
            group = self._backend.app.GroupResult(*header)
            if any(isinstance(member, GroupResult) for member in group.results):
                group.save(backend=self._backend)
                self._client.run(self._renew_header())

    def set_size(self, size: int) -> None:
        """Record the number of members. Called before the last member is sent."""
        self._variable("size").set(size, ttl=self._ttl_s)

    def add_member(self, task_id: str) -> None:
        """Add a member that the callback must also wait for."""
        self._client.run(self._put("added", None, task_id))

    def record_part(self, request: Any, state: str, result: Any) -> None:
        """Record a finished member's result, and send the callback if the chord is complete."""
        index = _LAST_INDEX if request.group_index is None else request.group_index
        try:
            is_complete = self._store_part(request.id, index, state, result)
        except ValueTooLarge as error:  # record a failure, or the callback would never be sent
            is_complete = self._store_part(request.id, index, states.FAILURE, ChordError(str(error)))
        if is_complete:
            with contextlib.suppress(LockLost), Lock(self._prefix + "ending", client=self._client):
                self._complete(maybe_signature(request.chord, app=self._backend.app))

    def _store_part(self, task_id: str, index: int, state: str, result: Any) -> bool:
        encoded = self._backend.encode([task_id, state, self._backend.encode_result(result, state)])
        is_complete: bool = self._client.run(self._put_and_count([index, encoded], task_id))
        return is_complete

    async def _put(self, name: str, item: Any, key: str) -> None:
        queue = aio.Queue[Any](self._prefix + name, client=self._client.aio)
        puts = [queue.put(item, 0, key=key)]
        renewals = [] if self._ttl_s is None else [queue.configure(unused_ttl=self._ttl_s)]
        await asyncio.gather(*puts, *renewals)

    async def _put_and_count(self, item: Any, key: str) -> bool:
        """Store a part and renew the TTLs. Return whether the chord may be complete or has already ended."""
        client = self._client.aio
        size_variable = aio.Variable[int](self._prefix + "size", client=client)
        added_queue = aio.Queue[Any](self._prefix + "added", client=client)
        await asyncio.gather(
            self._put("parts", item, key), size_variable.touch(self._ttl_s), self._renew_header()
        )
        parts, added, size, ended = await asyncio.gather(
            aio.Queue[Any](self._prefix + "parts", client=client).qsize(),
            added_queue.qsize(),
            size_variable.get(default=None),
            aio.Variable[bool](self._prefix + "ended", client=client).get(default=False),
        )
        if added and self._ttl_s is not None:
            await added_queue.configure(unused_ttl=self._ttl_s)
        return bool(ended or (size is not None and parts >= size + added))

    async def _renew_header(self) -> None:
        """Renew the TTL of the saved header, if any, so that it outlasts the chord and its results."""
        backend = self._backend
        ttl_s = max(self._ttl_s, backend.expires) if self._ttl_s and backend.expires else None
        await backend.variable(backend.get_key_for_group(self._group_id)).touch(ttl_s)

    def _complete(self, callback: Any) -> None:
        ended = self._variable("ended")
        parts = self._queue("parts")
        added = self._queue("added")
        if not ended.get(default=False):
            items = [item.value for item in parts.items()]
            # Read the counts after the parts. A member adds new members before it records its own part, so
            # the opposite order could see that part and miss the additions.
            size = self._variable("size").get(default=None)
            if size is None or len(items) < size + added.qsize():
                return
            self._send_callback(callback, [encoded for _, encoded in sorted(items, key=lambda item: item[0])])
            with self._client.pipeline() as writes:
                writes.set(ended, True, ttl=self._ttl_s)
                writes.delete(self._variable("size"))
        parts.close()
        added.close()

    def _send_callback(self, callback: Any, parts: list[Any]) -> None:
        """Send the callback with the members' results, or mark it as failed."""
        try:
            callback.delay(self._results(parts))
        except Exception as error:
            # A member's exception can have any type, but it was deserialized, so it has no `__cause__`.
            if isinstance(error, ConnectionError | OperationalError) and error.__cause__ is not None:
                raise ConnectionError(str(error)) from error  # an outage: the backend retries the whole step
            logger.exception("Chord %r raised: %r", self._group_id, error)
            failure = error if isinstance(error, ChordError) else ChordError(f"Join error: {error!r}")
            self._backend.chord_error_from_stack(callback, failure)

    def _results(self, parts: list[Any]) -> list[Any]:
        header = GroupResult.restore(self._group_id, backend=self._backend)
        if header is None:
            return [self._decode_part(part) for part in parts]
        header.on_ready()
        with allow_join_result():
            timeout_s = self._backend.app.conf.result_chord_join_timeout
            return list(header.join_native(timeout=timeout_s, propagate=True))

    def _decode_part(self, part: Any) -> Any:
        task_id, state, result = self._backend.decode(part)
        if state in states.EXCEPTION_STATES:
            result = self._backend.exception_to_python(result)
        if state in states.PROPAGATE_STATES:
            raise ChordError(f"Dependency {task_id} raised {result!r}") from result
        return result
