"""The Celery result backend. Each result is a variable with a TTL under the prefix `results/`.

Invariants:
  1. A SUCCESS result is never overwritten, even if two workers run the same task concurrently.
  2. Writes are retried during an outage, so every write is idempotent. For an accepted task they are retried
     indefinitely (`outages.py`), and for other callers according to the retry policy.
  3. A result or saved group that is too large for a variable is stored in chunks (`chunks.py`). Metadata
     never makes a task fail, and a failure can always be stored.
"""

import asyncio
import contextlib
import functools
from collections.abc import Callable, Coroutine, Iterable, Iterator
from contextvars import ContextVar
from typing import Any, Final, TypeVar

from celery import states
from celery.backends.asynchronous import AsyncBackendMixin
from celery.backends.base import BaseKeyValueStoreBackend
from celery.exceptions import BackendGetMetaError, BackendStoreError
from celery.result import ResultSet, result_from_tuple
from celery.utils.log import get_logger
from kombu.exceptions import KombuError
from kombu.utils.encoding import bytes_to_str
from kombu.utils.functional import retry_over_time

from raftcoord import UNSET, Client, aio
from raftcoord.brokers.clients import SCHEME, client_for_config, raise_outages_as, redact_url
from raftcoord.brokers.internals import check_names
from raftcoord.celery import chunks, quota
from raftcoord.celery.background import is_revoking, mark_task
from raftcoord.celery.chords import JOINT_BYTES_MAX, Chord
from raftcoord.celery.outages import outlast_for_state
from raftcoord.celery.patching import backend_patches, wrap
from raftcoord.celery.settings import backend_settings
from raftcoord.celery.waiting import ResultConsumer, StoredResult, throw_if_any_failed
from raftcoord.client.timeouts import parse_timeout
from raftcoord.objects.queue import options_handle  # noqa: F401 - Celery finds old errors in `sys.modules`
from raftcoord.objects.store.operations import PAGE_NAMES_MAX, Entry, Find
from raftcoord.protocol.errors import NoAnswer, StoreFull, ValueTooLarge
from raftcoord.protocol.operation import RESULT_BYTES_MAX

logger = get_logger(__name__)

RESULTS: Final = "results/"
_CHUNKS: Final = "chunks/results/"
_GROUP_CHUNKS: Final = "chunks/groups/"
CHUNKS_EXTRA_TTL_S: Final = 60.0  # chunks are written first, and must outlast their result
_BULKY_METADATA: Final = {"children": (), "args": None, "kwargs": None}  # with their replacements
READ_TIMEOUT_S: Final = 5.0  # for `ready()` and `state`, which take no timeout

_T = TypeVar("_T")


class BackendUnavailable(ConnectionError, BackendGetMetaError):
    """A read failed because of an outage.

    `worker_deduplicate_successful_tasks` reads a redelivered task's state before the task starts. Celery runs
    the task after a `BackendGetMetaError`, and fails it after any other error.
    """

    task_id = ""


class _EndingMember:
    """A chord member that is being marked as done.

    Attributes:
        is_complete: None until its part is stored with its result; then, whether its chord may be complete.
    """

    def __init__(self, request: Any) -> None:
        self.request = request
        self.is_complete: bool | None = None


_ending_member: Final[ContextVar[_EndingMember | None]] = ContextVar("raftcoord_member", default=None)


class Backend(BaseKeyValueStoreBackend, AsyncBackendMixin):
    """Stores task results in raftcoord.

    A bare `raftcoord://` URL reuses the broker's cluster, if it has one.
    """

    key_t = staticmethod(bytes_to_str)
    supports_autoexpire = supports_native_join = persistent = True
    supports_result_compression = supports_failure_expires = True

    def __init__(self, app: Any, url: str | None = None, **kwargs: Any) -> None:
        super().__init__(app=app, url=url or SCHEME, **kwargs)
        wrap(ResultSet, "maybe_throw", _throw_in_one_read)
        check_names(
            "storing a result or waiting for it may fail",
            "celery.backends.base Backend _get_result_meta _pending_results _pending_messages",
            "celery.backends.asynchronous BaseResultConsumer _wait_for_pending _pending_results",
            "celery.result AsyncResult _cache _maybe_set_cache",
        )
        backend_patches.require()
        conf = app.conf
        self._config, options = backend_settings(conf, self.url)
        self._read_timeout_s = parse_timeout(options.get("timeout", READ_TIMEOUT_S))
        self._retry_policy = {**self.retry_policy, **options.get("retry_policy", {})}
        self._failure_expires = self.prepare_expires(conf.get("result_failure_expires"))
        self.result_consumer = ResultConsumer(
            self, self.app, self.accept, self._pending_results, self._pending_messages
        )

    def __reduce__(self, args: tuple[Any, ...] = (), kwargs: dict[str, Any] | None = None) -> Any:
        return super().__reduce__(args, {**(kwargs or {}), "url": self.url, "expires": self.expires})

    def as_uri(self, include_password: bool = False) -> str:
        return str(self.url) if include_password else redact_url(self.url)

    @property
    def client(self) -> Client:
        """This process's raftcoord client."""
        return client_for_config(self._config)

    def variable(self, key: str) -> aio.Variable[Any]:
        """Return the variable that stores a Celery key."""
        return aio.Variable(RESULTS + bytes_to_str(key), client=self.client.aio)

    def exception_safe_to_retry(self, error: Exception) -> bool:
        return isinstance(error, ConnectionError)

    def with_retries(self, write: Callable[[], _T]) -> _T:
        """Call `write`, retrying during an outage (invariant 2)."""

        def attempt() -> _T:
            with raise_outages_as(), quota.task_writes():
                return write()

        def pause_s(error: Exception, pauses_s: Any, attempts: int) -> Any:
            logger.warning("The result backend is unavailable (attempt %d): %s", attempts + 1, error)
            return next(pauses_s)

        result: _T = retry_over_time(
            lambda: outlast_for_state(attempt, self.client),
            ConnectionError,
            errback=pause_s,
            **self._retry_policy,
        )
        return result

    def _write(self, write: Callable[[], Coroutine[Any, Any, object]]) -> None:
        self.with_retries(lambda: self.client.run(write()))

    # Key-value interface

    def _read(self, keys: Iterable[str], timeout_s: float | None = None) -> list[StoredResult | None]:
        variables = [self.variable(key) for key in keys]
        timeout_s = timeout_s or self._read_timeout_s or None
        with raise_outages_as(BackendUnavailable):
            values = self.client.run(_read_values(variables, timeout_s)) if variables else []
        return [None if value is None else StoredResult(*value) for value in values]

    def read_results(
        self, task_ids: Iterable[str], timeout_s: float | None = None
    ) -> list[StoredResult | None]:
        """Return the stored result of each task, or None for a task that has none."""
        return self._read(map(self.get_key_for_task, task_ids), timeout_s)

    def get(self, key: str) -> Any:
        return self.mget([key])[0]

    def mget(self, keys: Iterable[str]) -> list[Any]:
        read = functools.partial(self._read, list(keys))
        return [stored and stored.encoded for stored in outlast_for_state(read, self.client)]

    def set(self, key: str, value: Any) -> None:
        self._write(lambda: self.variable(key).set([None, value], ttl=self.expires or None))

    def delete(self, key: str) -> None:
        (stored,) = self.with_retries(lambda: self._read([key]))
        self._write(self.variable(key).delete)
        self._delete_chunks(stored)

    def expire(self, key: str, value: float | None) -> None:
        self._write(lambda: self.variable(key).touch(value or None))

    def add_pending_result(self, result: Any, weak: bool = False, start_drainer: bool = True) -> Any:
        self.result_consumer.registrations.begin(result)
        return super().add_pending_result(result, weak, start_drainer)

    def forget(self, task_id: str) -> None:
        super().forget(task_id)
        self.result_consumer.cancel_for(task_id)

    def iter_native(self, result: Any, no_ack: bool = True, **options: Any) -> Iterator[tuple[str, Any]]:
        """Yield a group's results as they complete, including any that another thread received."""
        remaining = {member.id: member for member in result.results}
        for task_id, meta in super().iter_native(result, no_ack, **options):
            remaining.pop(task_id, None)
            yield task_id, meta
        yield from ((task_id, member._cache) for task_id, member in remaining.items() if member._cache)

    def mark_as_done(self, task_id: str, result: Any, request: Any = None, *args: Any, **kwargs: Any) -> None:
        is_member = request and request.chord and request.group and request.id == task_id
        token = _ending_member.set(_EndingMember(request) if is_member else None)
        try:
            super().mark_as_done(task_id, result, request, *args, **kwargs)
        finally:
            _ending_member.reset(token)

    def get_state(self, task_id: str) -> Any:
        return states.PENDING if is_revoking() else super().get_state(task_id)

    def mark_as_retry(self, task_id: str, *args: Any, **kwargs: Any) -> Any:
        return mark_task(self, task_id, functools.partial(super().mark_as_retry, task_id, *args, **kwargs))

    def mark_as_revoked(self, task_id: str, *args: Any, **kwargs: Any) -> None:
        mark_task(self, task_id, functools.partial(super().mark_as_revoked, task_id, *args, **kwargs))

    def mark_as_failure(self, task_id: str, *args: Any, **kwargs: Any) -> None:
        mark_task(self, task_id, functools.partial(self._mark_as_failure, task_id, *args, **kwargs))

    def _mark_as_failure(self, task_id: str, *args: Any, **kwargs: Any) -> None:
        # If storing a result fails, Celery stores that failure after it has cleared the current task.
        request: Any = kwargs.get("request")
        is_running = getattr(request, "called_directly", True) is False and not request.is_eager
        with quota.finishing_task(self) if is_running else contextlib.nullcontext():
            super().mark_as_failure(task_id, *args, **kwargs)

    def _store_result(
        self, task_id: str, result: Any, state: str, traceback: Any = None, request: Any = None, **_: Any
    ) -> Any:
        meta = self._get_result_meta(result=result, state=state, traceback=traceback, request=request)
        meta["task_id"] = bytes_to_str(task_id)
        variable = self.variable(self.get_key_for_task(task_id))
        ttl_s = (self._failure_expires if state == states.FAILURE else self.expires) or None
        try:
            stored = StoredResult(state, self._encode_meta(meta, ttl_s))
            store = _set_unless_succeeded
            if (member := _member_of(request)) is not None and _can_share_write(stored):
                chord = Chord(self, request.group)
                member.is_complete = self.with_retries(
                    lambda: chord.store_with_result(request, result, variable, list(stored), ttl_s)
                )
                if member.is_complete is not None:
                    return result
                store = _replace_unless_succeeded
            unused = self.with_retries(lambda: self.client.run(store(variable, stored, ttl_s)))
        except (ValueTooLarge, StoreFull) as error:
            raise BackendStoreError(str(error), state=state, task_id=task_id) from error
        self._delete_chunks(unused)
        return result

    # Large results

    def _encode_meta(self, meta: dict[str, Any], ttl_s: float | None) -> Any:
        """Return a result's encoding, or a stub if it had to be stored in chunks (invariant 3)."""
        encoded = self.encode(meta)
        if chunks.size_of(encoded) <= chunks.INLINE_BYTES_MAX:
            return encoded
        brief = {key: _BULKY_METADATA.get(key, value) for key, value in meta.items()}
        if chunks.is_too_large(encoded) and any(meta.get(key) for key in _BULKY_METADATA):
            return self._encode_meta(brief, ttl_s)
        if chunks.is_too_large(encoded) and meta["status"] in states.EXCEPTION_STATES:
            return self.encode(self._with_error(brief, str(chunks.too_large_error(encoded))))
        stub = {**brief, **self._write_chunks(_CHUNKS, encoded, ttl_s)}
        if chunks.size_of(encoded_stub := self.encode(stub)) <= chunks.INLINE_BYTES_MAX:
            return encoded_stub
        return self.encode(self._with_error(stub, chunks.unreadable_message("the result")))

    def _write_chunks(self, prefix: str, encoded: Any, ttl_s: float | None) -> dict[str, Any]:
        """Store chunks for a variable with this TTL, and return the part of the stub that refers to them."""
        write = functools.partial(chunks.write_chunks, self.client, prefix, encoded, _chunks_ttl_s(ttl_s))
        return {chunks.REFERENCE_KEY: list(self.with_retries(write))}

    def _with_error(self, meta: dict[str, Any], text: str) -> dict[str, Any]:
        """Return `meta` with an error in place of its result. An unfinished task keeps its state."""
        status = states.FAILURE if meta["status"] == states.SUCCESS else meta["status"]
        error = self.prepare_exception(BackendStoreError(text)) if status in states.EXCEPTION_STATES else None
        return {**meta, "status": status, "result": error, "traceback": None}

    def _decode_whole(self, payload: Any) -> Any:
        """Decode a stored value. If it is a stub, return the data of its chunks, unless they are gone."""
        meta = self.decode(payload)
        if (reference := meta.pop(chunks.REFERENCE_KEY, None)) is not None:
            encoded = self.with_retries(lambda: chunks.Chunks(*reference).read(self.client))
            meta = meta if encoded is None else self.decode(encoded)
        return meta

    def decode_result(self, payload: Any) -> Any:
        return self.meta_from_decoded(self._decode_whole(payload))

    def _delete_chunks(self, stored: StoredResult | None) -> None:
        """Delete the chunks of a result or group that is no longer stored, if it has any."""
        if stored is None or stored.encoded is None:
            return
        try:
            meta = self.decode(stored.encoded)
        except KombuError:  # written with another serializer: any chunks are left to expire
            return
        if isinstance(meta, dict) and (reference := meta.get(chunks.REFERENCE_KEY)) is not None:
            self.with_retries(lambda: chunks.Chunks(*reference).delete(self.client))

    # Saved groups

    def _save_group(self, group_id: str, result: Any) -> Any:
        key, encoded = self.get_key_for_group(group_id), self.encode({"result": result.as_tuple()})
        if chunks.is_too_large(encoded):
            raise BackendStoreError(f"cannot save group {group_id}: {chunks.too_large_error(encoded)}")
        if chunks.size_of(encoded) > chunks.INLINE_BYTES_MAX:
            prefix = f"{_GROUP_CHUNKS}{group_id}/"
            encoded = self.encode(self._write_chunks(prefix, encoded, self.expires or None))
        (replaced,) = self.with_retries(lambda: self._read([key]))
        self.set(key, encoded)
        self._delete_chunks(replaced)
        return result

    def _restore_group(self, group_id: str) -> Any:
        tried = None
        # If the chunks are gone, read again: the group may have been saved again meanwhile.
        while (encoded := self.get(self.get_key_for_group(group_id))) and encoded != tried:
            meta, tried = self._decode_whole(encoded), encoded
            if "result" in meta:
                return {**meta, "result": result_from_tuple(meta["result"], self.app)}
        return None

    async def touch_group(self, group_id: str, ttl_s: float | None) -> None:
        """Set the TTL of a saved group and its chunks, if it exists."""
        variable = self.variable(self.get_key_for_group(group_id))
        if await variable.touch(ttl_s):
            async for chunk in variable.client.names(f"{_GROUP_CHUNKS}{group_id}/", kind="variable"):
                await aio.Variable[bytes](chunk.name, client=variable.client).touch(_chunks_ttl_s(ttl_s))

    # Chords

    def apply_chord(self, header_result_args: Any, body: Any, **_: Any) -> None:
        self.with_retries(lambda: Chord(self, header_result_args[0]).prepare(header_result_args))

    def set_chord_size(self, group_id: str, chord_size: int) -> None:
        self.with_retries(lambda: Chord(self, group_id).set_size(chord_size))

    def add_to_chord(self, group_id: str, result: Any) -> None:
        self.with_retries(lambda: Chord(self, group_id).add_member(result.id))

    def on_chord_part_return(self, request: Any, state: str, result: Any, **_: Any) -> None:
        if (member := _member_of(request)) is not None and member.is_complete is not None:
            if member.is_complete:
                self.with_retries(lambda: Chord(self, request.group).finish(request))
        elif request.group and request.id:
            self.with_retries(lambda: Chord(self, request.group).record_part(request, state, result))


def _throw_in_one_read(
    throw: Callable[..., Any], results: Any, callback: Any = None, propagate: bool = True
) -> None:
    """Check a group for failures. While it waits for a chord, Celery would read each member in turn."""
    if callback is not None or not throw_if_any_failed(results, propagate=propagate):
        throw(results, callback, propagate)


def _member_of(request: Any) -> _EndingMember | None:
    member = _ending_member.get()
    return member if member is not None and member.request is request else None


def _can_share_write(stored: StoredResult) -> bool:
    return stored.state == states.SUCCESS and chunks.size_of(stored.encoded) <= JOINT_BYTES_MAX


def _chunks_ttl_s(ttl_s: float | None) -> float | None:
    return ttl_s and min(ttl_s + CHUNKS_EXTRA_TTL_S, chunks.TTL_S_MAX)


async def _read_values(variables: list[aio.Variable[Any]], timeout_s: float | None) -> list[Any]:
    """Read the variables, with None for an unset variable. The timeout applies to each request."""
    values: list[Any] = []
    while len(values) < len(variables):
        try:
            async with asyncio.timeout(timeout_s) as limit:
                values += await _read_page(variables[len(values) : len(values) + PAGE_NAMES_MAX])
        except TimeoutError:
            if not limit.expired():
                raise
            raise NoAnswer(f"the result backend did not respond within {timeout_s:g} s") from None
    return values


async def _read_page(variables: list[aio.Variable[Any]]) -> list[Any]:
    """Return the values of as many of the variables as fit in one response, in order."""
    first, keys = variables[0], [variable._key for variable in variables]
    if len(keys) == 1:
        return [await first.get(default=None)]
    entries = [Entry(*entry) for entry in await first._call(Find(keys), None)]
    if sum(len(entry.value or b"") for entry in entries) > RESULT_BYTES_MAX:  # the response was cut off
        del keys[keys.index(entries[-1].name) + 1 :]
    blobs = {entry.name: entry.value for entry in entries if entry.value is not None}
    return [first._unpack(blobs[key]) if key in blobs else None for key in keys]


async def _set_unless_succeeded(
    variable: aio.Variable[Any], stored: StoredResult, ttl_s: float | None
) -> StoredResult | None:
    """Store a result unless the task already succeeded (invariant 1). The first write takes one round trip.

    Returns:
        The result that was replaced or discarded, if any.
    """
    if await variable.compare_and_set(UNSET, list(stored), ttl=ttl_s):
        return None
    return await _replace_unless_succeeded(variable, stored, ttl_s)


async def _replace_unless_succeeded(
    variable: aio.Variable[Any], stored: StoredResult, ttl_s: float | None
) -> StoredResult | None:
    """Like `_set_unless_succeeded`, for a variable that is probably set."""
    value, previous = list(stored), stored

    def replace(current: Any) -> Any:
        nonlocal previous
        previous = StoredResult(*current)
        if previous.state == states.SUCCESS:
            raise _AlreadySucceeded
        return value

    try:
        await variable.update(replace, default=[None, None], ttl=ttl_s)
    except _AlreadySucceeded:
        unused = stored
    else:
        unused = previous
    return None if previous == stored else unused  # equal if an earlier attempt took effect


class _AlreadySucceeded(Exception):
    """Aborts an update, leaving the variable unchanged."""
