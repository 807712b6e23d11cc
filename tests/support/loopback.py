"""Loopback addresses for tests that open real sockets."""

import atexit
import os
import socket
from collections import deque
from typing import Final

from raftcoord.local.ports import ReservedPort, reserve

# The most recent ports stay reserved, more of them than any test needs. Otherwise another process could take
# the port of a server that is about to start or restart.
_HELD_MAX: Final = 200
_held: Final[deque[ReservedPort]] = deque()


def free_addresses(count: int) -> list[str]:
    """Return sorted addresses that have no listener and are reserved for this process."""
    # `reserve` releases its ports under the macOS emulation, but Linux may assign them again at once.
    is_linux = hasattr(os, "uname") and os.uname().sysname == "Linux"
    ports = [ReservedPort() for _ in range(count)] if is_linux else reserve([0] * count)
    _held.extend(ports)
    while len(_held) > _HELD_MAX:
        _held.popleft().close()
    return sorted(port.address for port in ports)


def has_ipv6_loopback() -> bool:
    """Whether ::1 can be bound. A container often supports IPv6 sockets, but lacks that address."""
    try:
        socket.create_server(("::1", 0), family=socket.AF_INET6).close()
    except OSError:
        return False
    return True


@atexit.register
def _give_back() -> None:
    while _held:
        _held.pop().close()
