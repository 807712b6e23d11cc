"""The response to the `usage` request: the busiest tokens and clients, and the largest prefixes."""

from typing import Final

import msgspec

from raftcoord.protocol.quota import PrefixUsage

NO_TOKEN_LABEL: Final = "(no token)"  # not a valid token name


class Usage(msgspec.Struct, gc=False):
    """The load of one token or client. The field names are part of the wire format.

    Attributes:
        token: the token's name; empty for clients without a token.
        client: the client's name, as the client reported it, and its host; empty in a token's row.
            Timers and schedules have a label in parentheses.
        busy_share: busy seconds per second. Like `requests_per_s`, it is a moving average.
        denied_per_s: the part of `requests_per_s` that lacked a permission.
    """

    token: str
    client: str = ""
    requests: int = 0
    busy_s: float = 0.0
    requests_per_s: float = 0.0
    busy_share: float = 0.0
    denied_per_s: float = 0.0


class UsageReport(msgspec.Struct, frozen=True):
    """The usage that a caller may see. Tokens and clients are sorted by load, and prefixes by size."""

    tokens: tuple[Usage, ...] = ()
    clients: tuple[Usage, ...] = ()
    prefixes: tuple[PrefixUsage, ...] = ()
