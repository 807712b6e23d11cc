"""What the asyncio objects that hold values have in common: the user may name the type of the values."""

from __future__ import annotations

from collections.abc import Callable
from types import UnionType
from typing import Any, Generic, cast

from raftcoord.client.client import Client
from raftcoord.client.handle import Handle
from raftcoord.client.typed_values import Stored, T, converters
from raftcoord.protocol.values import Name


class TypedHandle(Handle, Generic[T]):
    """One named object in the store whose values have a type.

    Args:
        name: a str, int, bytes or tuple of these; None makes a random one.
        client: the client to use; None takes the current one.
        type: the type of the values; None takes all that can be stored.
    """

    def __init__(
        self,
        name: Name | None = None,
        client: Client | None = None,
        *,
        type: type[T] | UnionType | None = None,
    ) -> None:
        super().__init__(name, client)
        self._type = type
        self._pack: Callable[[T], bytes]
        self._unpack: Callable[[bytes], T]
        self._pack, self._unpack = converters(type, self._what)
        self._unpack_now = self._unpack  # also after `detach_converters`

    def detach_converters(self) -> tuple[Callable[[T], bytes], Callable[[bytes], T]] | None:
        """Take and return values as `Stored` from now on, and return how to convert them.

        Returns None, and changes nothing, if the user has named no type: then no code of the user runs.
        """
        if self._type is None:
            return None
        pack, unpack = self._pack, self._unpack
        self._pack = lambda value: value.blob if isinstance(value, Stored) else pack(value)
        self._unpack = cast(Callable[[bytes], T], Stored)
        return pack, unpack

    def _options(self) -> dict[str, Any]:
        return {**super()._options(), "type": self._type}
