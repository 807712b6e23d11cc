"""Parsing and formatting of "host:port" addresses."""

import ipaddress
import re
from typing import Final

from raftcoord.protocol.sanitize import redact_tokens

# Invalid in a hostname, and unsafe in the suggested commands that users paste into a shell.
_FORBIDDEN_HOST_CHARS: Final = frozenset("[]/,;&|<>(){}$`\\\"'*?!#~=")


def parse_address(text: str, port_default: int | None = None) -> tuple[str, int]:
    """Split "host:port" or "[ipv6]:port" into host and port. The port is optional if `port_default` is given.

    Raises:
        ValueError: the address is malformed.
    """
    host, colon, port_text = text.rpartition(":")
    if port_default is not None and (not colon or text.endswith("]")):
        host, port_text = text, str(port_default)
    is_bracketed = host.startswith("[") and host.endswith("]")
    if is_bracketed:
        host = host[1:-1]
    elif ":" in host:
        host = ""  # without brackets, an IPv6 address is ambiguous
    redacted = redact_tokens(repr(text))
    if not host or any(
        char in _FORBIDDEN_HOST_CHARS or not char.isprintable() or char == " " for char in host
    ):
        raise ValueError(f"invalid address {redacted}: expected host:port, such as 127.0.0.1:7400")
    if not (port_text.isascii() and port_text.isdigit()) or not 0 < int(port_text) <= 65_535:
        redacted_port = redact_tokens(repr(port_text))
        raise ValueError(f"invalid port {redacted_port} in address {redacted}: expected 1 to 65535")
    return host, int(port_text)


def is_loopback(host: str) -> bool:
    """Whether `host` is a loopback address or "localhost"."""
    try:
        return ipaddress.ip_address(host).is_loopback
    except ValueError:  # 127.1 is shorthand for 127.0.0.1
        return re.fullmatch(r"127(\.[0-9]+){1,2}", host) is not None or host.lower() == "localhost"


def is_local(address: str) -> bool:
    """Whether "host:port" is on the loopback interface. Raises ValueError if it is malformed."""
    return is_loopback(parse_address(address)[0])


def join_address(host: str, port: int) -> str:
    """Format "host:port" or "[ipv6]:port". This is the inverse of `parse_address`."""
    return f"[{host}]:{port}" if ":" in host else f"{host}:{port}"
