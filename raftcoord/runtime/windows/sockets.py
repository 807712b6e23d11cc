"""TCP sockets on Windows, with the behavior that `runtime/posix/sockets.py` describes.

Invariants:
  1. No socket sets SO_REUSEADDR, which on Windows lets two sockets listen on one port.
  2. A connection to a loopback address does not retransmit its SYN. Windows would do so after a refusal too,
     and report the refusal only after about 2 s.
  3. A bind fails if the port is taken on the wildcard address, and a wildcard bind fails if the port is taken
     on loopback. Windows lets one user bind both, and gives all local connections to the loopback socket.
"""

import asyncio
import contextlib
import ctypes
import errno
import ipaddress
import socket
import struct
import sys
from collections.abc import Callable
from ctypes.wintypes import DWORD
from typing import Any, Final

from raftcoord.runtime.windows import api

assert sys.platform == "win32"

_SIO_TCP_INITIAL_RTO: Final = 0x9800_0011
# TCP_INITIAL_RTO_PARAMETERS: TCP_INITIAL_RTO_UNSPECIFIED_RTT and TCP_INITIAL_RTO_NO_SYN_RETRANSMISSIONS.
_NO_SYN_RETRANSMISSIONS: Final = struct.pack("HBx", 0xFFFF, 0xFE)
_WILDCARD: Final = {socket.AF_INET: "0.0.0.0", socket.AF_INET6: "::"}
_LOOPBACK: Final = {socket.AF_INET: "127.0.0.1", socket.AF_INET6: "::1"}


def listen(
    address: Any, family: socket.AddressFamily, *, backlog: int, dualstack_ipv6: bool
) -> socket.socket:
    listening = socket.socket(family, socket.SOCK_STREAM)
    try:
        if family == socket.AF_INET6:
            listening.setsockopt(socket.IPPROTO_IPV6, socket.IPV6_V6ONLY, not dualstack_ipv6)
        if dualstack_ipv6:
            _check_overlap(socket.AF_INET, _WILDCARD[socket.AF_INET], address[1])
        _bind(listening, address)
        listening.listen(backlog)
    except BaseException:
        listening.close()
        raise
    return listening


def bind_placeholder(placeholder: socket.socket, address: Any) -> None:
    _bind(placeholder, address)


def _bind(unbound: socket.socket, address: Any) -> None:
    """Bind exclusively if possible, so that no other socket can take the port with SO_REUSEADDR."""
    _check_overlap(unbound.family, *address[:2])
    unbound.setsockopt(socket.SOL_SOCKET, socket.SO_EXCLUSIVEADDRUSE, 1)
    try:
        unbound.bind(address)
    except OSError as error:
        if error.errno != errno.EADDRINUSE:
            raise
        # The connections of a killed replica prevent an exclusive bind until they have ended. An ordinary
        # bind ignores them, and still fails if another socket is bound to the address.
        unbound.setsockopt(socket.SOL_SOCKET, socket.SO_EXCLUSIVEADDRUSE, 0)
        unbound.bind(address)


def _check_overlap(family: socket.AddressFamily, host: str, port: int) -> None:
    """Raise OSError if `port` is taken on an address that overlaps `host` (invariant 3)."""
    if not port:
        return
    is_wildcard = _is_ip_address(host) and ipaddress.ip_address(host).is_unspecified
    with socket.socket(family, socket.SOCK_STREAM) as trial:
        try:  # not exclusive, so that old connections do not count
            trial.bind((_LOOPBACK[family] if is_wildcard else _WILDCARD[family], port))
        except OSError as error:
            if error.errno == errno.EADDRINUSE:  # the real bind reports any other error that matters
                raise


class _Connection(socket.socket):
    """A socket that can be shut down after a reset.

    Windows resets the connections of a killed process. asyncio's default loop shuts a socket down before it
    closes it, and would log that error with a traceback.
    """

    def shutdown(self, how: int, /) -> None:
        with contextlib.suppress(OSError):
            super().shutdown(how)


async def connect(factory: Callable[[], asyncio.BaseProtocol], host: str, port: int) -> tuple[Any, Any]:
    loop = asyncio.get_running_loop()
    if "%" in host or not _is_ip_address(host):  # needs a lookup, which callers have usually done
        return await loop.create_connection(factory, host, port)
    connection = _new_connection(host)
    try:
        connection.setblocking(False)
        await loop.sock_connect(connection, (host, port))
    except BaseException:
        connection.close()
        raise
    return await loop.create_connection(factory, sock=connection)


def connect_blocking(host: str, port: int, timeout_s: float) -> socket.socket:
    connection = _new_connection(host)
    try:
        connection.settimeout(timeout_s)
        connection.connect((host, port))
    except BaseException:
        connection.close()
        raise
    return connection


def _is_ip_address(host: str) -> bool:
    try:
        ipaddress.ip_address(host)
    except ValueError:
        return False
    return True


def _new_connection(ip_address: str) -> socket.socket:
    """Return an unconnected socket that follows invariant 2."""
    family = socket.AF_INET6 if ":" in ip_address else socket.AF_INET
    # asyncio sets TCP_NODELAY only if the protocol is explicit.
    connection = _Connection(family, socket.SOCK_STREAM, socket.IPPROTO_TCP)
    if ipaddress.ip_address(ip_address).is_loopback:
        value, returned = _NO_SYN_RETRANSMISSIONS, ctypes.byref(DWORD())
        with contextlib.suppress(OSError):  # before Windows 10 version 1709, refusals stay slow
            api.socket_ioctl(
                connection.fileno(), _SIO_TCP_INITIAL_RTO, value, len(value), None, 0, returned, None, None
            )
    return connection


def error_text(code: int) -> str:
    """`os.strerror` does not know Winsock's codes."""
    return str(api.error_for(code).strerror)
