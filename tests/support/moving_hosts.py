"""A network of named hosts whose DNS can be slow, and whose old addresses are black holes."""

import asyncio
from collections import Counter
from typing import Any

from raftcoord.runtime import LoopNetwork
from tests.support.autojump_loop import let_pass


class MovingHosts(LoopNetwork):
    """Routes the IP addresses in `live` to loopback. Connections to any other address get no response.

    Attributes:
        names: the IP addresses of each hostname.
        closed: the IP addresses that refuse connections.
        connect_s: how long it takes to connect, by IP address.
        dialled: the number of connection attempts, by IP address.
        lookup_s: how long a lookup takes.
        lookups: the number of lookups, by hostname.
        server_names: the names that TLS connections asked for.
    """

    def __init__(self, **names: list[str]) -> None:
        self.names = names
        self.live = {ip for ips in names.values() for ip in ips}
        self.closed: set[str] = set()
        self.connect_s: dict[str, float] = {}
        self.dialled: Counter[str] = Counter()
        self.lookup_s = 0.0
        self.lookups: Counter[str] = Counter()
        self.server_names: set[str] = set()

    def move(self, host: str, ip: str) -> None:
        self.live = self.live - {*self.names[host]} | {ip}
        self.names[host] = [ip]

    def look_up(self, host: str) -> asyncio.Future[list[str]]:
        async def respond() -> list[str]:
            await let_pass(self.lookup_s)
            if host not in self.names:
                raise OSError(f"{host} is unknown")
            return self.names[host]

        self.lookups[host] += 1
        return asyncio.ensure_future(respond())

    async def connect(self, factory: Any, host: str, port: int, **options: Any) -> tuple[Any, Any]:
        if options.get("tls"):
            self.server_names.add(options.get("server_name") or host)
        if host in self.names:  # as asyncio does
            host = (await self.look_up(host))[0]
        self.dialled[host] += 1
        if host in self.connect_s:
            await let_pass(self.connect_s[host])
        if host in self.closed:
            raise ConnectionRefusedError("refused")
        if host not in self.live:
            await asyncio.Event().wait()
        return await super().connect(factory, "127.0.0.1", port, **options)
