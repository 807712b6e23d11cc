"""The common parts of the synchronous objects: each wraps an asyncio object, which does the work.

`make generate` writes their classes from those of the asyncio objects.

Invariants:
  1. Methods that wait run on the loop thread, so that an interrupted caller loses no grant.
  2. All other methods run in the caller's thread, and on its behalf: a thread sees its own grants.
  3. No code of a user runs on the loop thread: callbacks have a thread of their own, and the caller's thread
     reads iterables, and makes values of the type that the user has named.
"""

from __future__ import annotations

import functools
from collections.abc import Callable
from typing import TYPE_CHECKING, Any, ParamSpec, Self

from raftcoord.client.callbacks import check_function
from raftcoord.client.handle import Handle, full_name, missing_attribute_error
from raftcoord.client.typed_handle import TypedHandle
from raftcoord.client.typed_values import Stored
from raftcoord.protocol.values import Name
from raftcoord.sync.client import Client, client_for_address, get_client
from raftcoord.sync.loop_thread import loop_thread

_P = ParamSpec("_P")


class SyncHandle:
    """One named object in the store, usable from any thread.

    Args:
        client: the client to use.
        aio: the asyncio object behind this one.
    """

    _aio: Handle

    def __init__(self, client: Client, aio: Handle) -> None:
        self._client = client
        self._aio = aio

    def _awaited(self) -> Self:
        """Wait for the asyncio object, as users of asyncio do with `await`."""
        return self._client.run(_wait_for(self._aio), lambda _: self)

    @property
    def name(self) -> Name:
        return self._aio.name

    @property
    def client(self) -> Any:  # a `raftcoord.Client`, which stands above the objects
        return self._client

    def __repr__(self) -> str:
        return f"<{type(self).__name__} {self.name!r} {self._client!r}>"

    if not TYPE_CHECKING:  # a checker would take any name for one of these

        def __getattr__(self, name: str) -> Any:
            raise missing_attribute_error(self, name)

    def __reduce__(self) -> tuple[Any, ...]:
        _, (_, *rest) = self._aio.__reduce__()
        return _restore, (type(self), *rest)


async def _wait_for(aio: Any) -> None:
    await aio


def _restore(kind: Any, options: dict[str, Any], *client_args: Any) -> Any:
    return kind(client=client_for_address(*client_args), **options)


def given_or_current(client: Client | None) -> Client:
    """Return the client for a new object. Raises TypeError, or RuntimeError if there is none."""
    if client is not None and not isinstance(client, Client):
        raise TypeError(f"client= takes a raftcoord.Client, not {full_name(client)}")
    return client if client is not None else get_client()


def on_callback_thread(function: Callable[_P, object] | None) -> Callable[_P, None] | None:
    """Wrap a user's function so that it runs on the thread for callbacks, where it may block."""
    if function is None:
        return None
    check_function(function, "a callback such as on_lost")

    def call(*args: _P.args, **kwargs: _P.kwargs) -> None:
        loop_thread().run_callback(functools.partial(function, *args, **kwargs))

    return call


class SyncTypedHandle(SyncHandle):
    """One named object in the store whose values have a type.

    Attributes:
        _value: makes the result of a call from that of the asyncio object; None if there is nothing to do.
    """

    _aio: TypedHandle[Any]

    def __init__(self, client: Client, aio: TypedHandle[Any]) -> None:
        SyncHandle.__init__(self, client, aio)
        self._converters = aio.detach_converters()
        self._value: Callable[[Any], Any] | None = None if self._converters is None else self._converted

    def _stored(self, value: Any) -> Any:
        """Return an argument for the asyncio object."""
        return value if self._converters is None else Stored(self._converters[0](value))

    def _converted(self, result: Any) -> Any:
        """Return the result of a call, in which the asyncio object has left values as they are stored."""
        return self._read(result.blob) if isinstance(result, Stored) else result

    def _read(self, blob: bytes) -> Any:
        assert self._converters is not None
        return self._converters[1](blob)
