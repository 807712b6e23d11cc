"""TCP sockets on Linux and macOS."""

import asyncio
import os
import socket
from collections.abc import Awaitable, Callable
from typing import Any


def listen(
    address: Any, family: socket.AddressFamily, *, backlog: int, dualstack_ipv6: bool
) -> socket.socket:
    """Return a listening socket. The port must have no other listener, but may have old connections."""
    return socket.create_server(address, family=family, backlog=backlog, dualstack_ipv6=dualstack_ipv6)


def bind_placeholder(placeholder: socket.socket, address: Any) -> None:
    """Bind a socket that will never listen. Raises OSError if `listen` would, for the same address."""
    placeholder.setsockopt(socket.SOL_SOCKET, socket.SO_REUSEADDR, 1)
    placeholder.bind(address)


def connect(factory: Callable[[], asyncio.BaseProtocol], host: str, port: int) -> Awaitable[tuple[Any, Any]]:
    """Like the running loop's `create_connection`. On loopback, a refusal is immediate."""
    return asyncio.get_running_loop().create_connection(factory, host, port)


def connect_blocking(host: str, port: int, timeout_s: float) -> socket.socket:
    """Like `socket.create_connection`, for an IP address. On loopback, a refusal is immediate."""
    return socket.create_connection((host, port), timeout=timeout_s)


def error_text(code: int) -> str:
    """Return the message for the `errno` of a socket error."""
    return os.strerror(code)
