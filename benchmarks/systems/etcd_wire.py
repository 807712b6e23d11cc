"""A raw asyncio client of etcd's gRPC API: just the calls that are measured.

Answers are left undecoded unless a field of theirs is needed.
"""

from __future__ import annotations

from collections.abc import AsyncIterator
from typing import Any

import grpc
import grpc.aio

from benchmarks.systems.protobuf import decode, encode

RpcError: type[Exception] = grpc.aio.AioRpcError
_EQUAL, _VALUE = 0, 3  # of a comparison: what it must be, and of what


def _part(message: dict[int, int | bytes], *fields: int) -> bytes:
    """Return a field of a field of a message."""
    for field in fields[:-1]:
        inner = message[field]
        assert isinstance(inner, bytes)
        message = decode(inner)
    found = message[fields[-1]]
    assert isinstance(found, bytes)
    return found


class EtcdConnection:
    """One TCP connection to one member."""

    def __init__(self, address: str) -> None:
        self.address = address
        # Without a pool of its own a channel shares the connection of all others to the same address.
        self._channel: Any = grpc.aio.insecure_channel(
            address, options=[("grpc.use_local_subchannel_pool", 1)]
        )
        self._put: Any = self._channel.unary_unary("/etcdserverpb.KV/Put")
        self._range: Any = self._channel.unary_unary("/etcdserverpb.KV/Range")
        self._txn: Any = self._channel.unary_unary("/etcdserverpb.KV/Txn")
        self._lock: Any = self._channel.unary_unary("/v3lockpb.Lock/Lock")
        self._unlock: Any = self._channel.unary_unary("/v3lockpb.Lock/Unlock")
        self._lease = 0

    def __repr__(self) -> str:
        return f"<EtcdConnection {self.address} lease={self._lease:x}>"

    async def connect(self) -> None:
        await self._channel.channel_ready()

    async def set(self, key: bytes, value: bytes) -> None:
        await self._put(encode({1: key, 2: value}))

    async def get(self, key: bytes) -> None:
        await self._range(encode({1: key}))

    async def add_one(self, key: bytes) -> None:
        """Read a number, and set the next one unless the key has changed; repeat that until it has not."""
        request_range = encode({1: encode({1: key})})
        answer = decode(await self._range(encode({1: key})))
        while True:
            seen = _part(answer, 2, 5)  # the value of the first key
            compare = encode({1: _EQUAL, 2: _VALUE, 3: key, 7: seen})
            put = encode({2: encode({1: key, 2: b"%d" % (int(seen) + 1)})})
            changed = decode(await self._txn(encode({1: compare, 2: put, 3: request_range})))
            if changed.get(2):  # it succeeded
                return
            answer = decode(_part(changed, 3, 1))

    async def watch(self, key: bytes) -> AsyncIterator[bytes]:
        """Iterate over the values that a key gets from now on."""
        call: Any = self._channel.stream_stream("/etcdserverpb.Watch/Watch")()
        await call.write(encode({1: encode({1: key})}))
        async for message in call:
            answer = decode(message)
            if 11 in answer:  # events; the first answer has none
                yield _part(answer, 11, 2, 5)

    async def grant_lease(self, ttl_s: int) -> None:
        """Make the lease that locks are held under; etcd has no lock without one."""
        grant: Any = self._channel.unary_unary("/etcdserverpb.Lease/LeaseGrant")
        lease = decode(await grant(encode({1: ttl_s})))[2]
        assert isinstance(lease, int)
        self._lease = lease

    async def lock_and_unlock(self, name: bytes) -> None:
        ownership = decode(await self._lock(encode({1: name, 2: self._lease})))[2]
        await self._unlock(encode({1: ownership}))

    async def leads(self) -> bool:
        """Tell whether this member is the leader."""
        status: Any = self._channel.unary_unary("/etcdserverpb.Maintenance/Status")
        answer = decode(await status(b""))
        header = answer[1]
        assert isinstance(header, bytes)
        return answer.get(4, 0) == decode(header)[2]

    async def close(self) -> None:
        await self._channel.close()
