"""Addresses as users and processes write them: "host:port"."""

from __future__ import annotations

import ipaddress
import re
from typing import Final

from raftcoord.protocol.sanitize import redact_tokens

# No host has them, and addresses stand in commands that people copy into a shell.
_FORBIDDEN_HOST_CHARS: Final = frozenset("[]/,;&|<>(){}$`\\\"'*?!#~=")


def parse_address(text: str, port_default: int | None = None) -> tuple[str, int]:
    """Return host and port of "host:port" or "[ipv6]:port"; with a default the port may be missing.

    Raises:
        ValueError: it is not such an address; the message says what to write.
    """
    host, colon, port_text = text.rpartition(":")
    if port_default is not None and (not colon or text.endswith("]")):
        host, port_text = text, str(port_default)
    is_bracketed = host.startswith("[") and host.endswith("]")
    if is_bracketed:
        host = host[1:-1]
    elif ":" in host:
        host = ""  # an IPv6 address without brackets could end anywhere
    redacted = redact_tokens(repr(text))
    if not host or any(
        char in _FORBIDDEN_HOST_CHARS or not char.isprintable() or char == " " for char in host
    ):
        raise ValueError(f"{redacted} is not an address; write host:port, e.g. 127.0.0.1:7400")
    if not (port_text.isascii() and port_text.isdigit()) or not 0 < int(port_text) <= 65_535:
        redacted_port = redact_tokens(repr(port_text))
        raise ValueError(f"{redacted_port} is not a port in the address {redacted}; write 1 to 65535")
    return host, int(port_text)


def is_loopback(host: str) -> bool:
    """Whether only this machine can reach a host."""
    try:
        return ipaddress.ip_address(host).is_loopback
    except ValueError:  # 127.1 is 127.0.0.1
        return re.fullmatch(r"127(\.[0-9]+){1,2}", host) is not None or host.lower() == "localhost"


def is_local(address: str) -> bool:
    """Whether only this machine can reach an address. Raises ValueError if it is none."""
    return is_loopback(parse_address(address)[0])


def join_address(host: str, port: int) -> str:
    """Return "host:port", or "[ipv6]:port": the opposite of `parse_address`."""
    return f"[{host}]:{port}" if ":" in host else f"{host}:{port}"
