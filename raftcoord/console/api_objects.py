"""What all endpoints of the web UI share: the keys that identify objects, and an object's basic row."""

import base64
from collections.abc import Iterable
from typing import Any

from raftcoord import ClientInfo, ObjectInfo
from raftcoord.console.origins import client_label
from raftcoord.console.texts import name_text
from raftcoord.console.viewer import Viewer, has_unlisted_holders
from raftcoord.objects.queue.operations import Clear
from raftcoord.protocol.values import Name, unpack_value


class ApiObjects:
    """Converts between objects and their JSON form, for one user."""

    def __init__(self, viewer: Viewer) -> None:
        self._viewer, self._client = viewer, viewer.client

    def row(self, info: ObjectInfo) -> dict[str, Any]:
        return {
            "key": self.key(info.name),
            "name": name_text(info.name),
            "kind": info.kind,
            "size_bytes": info.size_bytes,
            "length": info.length,
            "holders": client_rows(info.holders),
            "has_unlisted_holders": has_unlisted_holders(info),
            "waiting": info.waiting,
            "waiters": client_rows(info.waiters),
            "revision": str(info.revision or ""),  # can exceed JavaScript's exact integers
            "changed_ago_s": info.changed_ago_s,
            "waiting_for_s": info.waiting_for_s,
        }

    async def may_write(self, name: Name) -> bool:
        """Return whether the token may write to this name. The replicas still authorize each write."""
        return (await self._viewer.rights()).missing_permission(Clear(self._client.key_of(name), 1)) is None

    def key(self, name: Any) -> str:
        return encode_key(self._client.key_of(name))

    def name(self, key: str) -> Any:
        packed = decode_key(key)
        name: Any = unpack_value(packed)
        if self._client.namespace is not None and type(name) is tuple:
            name = name[-1]
        if self._client.key_of(name) != packed:
            raise ValueError("invalid object key for this namespace")
        return name


def truncate(text: str, chars_max: int) -> str:
    return text if len(text) <= chars_max else f"{text[:chars_max]}…"


def client_rows(clients: Iterable[ClientInfo]) -> list[dict[str, Any]]:
    return [{"session": client.session_id, "name": client_label(client)} for client in clients]


def encode_key(key: bytes) -> str:
    return base64.urlsafe_b64encode(key).decode()


def decode_key(text: str) -> bytes:
    return base64.b64decode(text, altchars=b"-_", validate=True)
