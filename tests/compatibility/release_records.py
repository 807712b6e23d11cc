"""Reads the records of the published releases, and compares them with the current code.

A schema or a surface is a flat map of facts. A later release may add facts. It may change or remove a fact
only if `accepted.toml` says why.
"""

from __future__ import annotations

import json
import lzma
import re
import tomllib
from pathlib import Path
from typing import Any, Final

import msgspec

RECORDS: Final = Path(__file__).with_name("records")
ACCEPTED: Final = tomllib.loads(Path(__file__).with_name("accepted.toml").read_text("utf-8"))
GONE: Final = "(gone)"


def read_facts(release: str, record: str) -> dict[str, Any]:
    return json.loads((RECORDS / release / f"{record}.json").read_bytes())


def read_packed(release: str, record: str) -> Any:
    return msgspec.msgpack.decode(lzma.decompress((RECORDS / release / f"{record}.msgpack.xz").read_bytes()))


def read_logs(release: str) -> list[list[tuple[bytes, bytes]]]:
    return read_packed(release, "logs")


def matches(name: str, patterns: list[str]) -> bool:
    """Whether a pattern matches `name`. The only wildcard is `*`, because test ids contain brackets."""
    return any(re.fullmatch(".*".join(map(re.escape, each.split("*"))), name) for each in patterns)


def is_accepted(release: str, key: str, now: Any) -> bool:
    return any(
        release in entry["releases"] and entry.get("now", now) == now and matches(key, entry["keys"])
        for entry in ACCEPTED["fact"]
    )


def holds(key: str, was: Any, now: Any) -> bool:
    if key.endswith(" requires"):  # a required parameter may become optional
        return set(now.split()) <= set(was.split())
    return now == was


def breaks(release: str, recorded: dict[str, Any], current: dict[str, Any]) -> list[str]:
    """Return a line for each recorded fact that no longer holds, unless the difference is accepted."""
    return [
        f"{key}: was {was!r} in {release}, is now {now!r}"
        for key, was in recorded.items()
        if not holds(key, was, now := current.get(key, GONE)) and not is_accepted(release, key, now)
    ]
