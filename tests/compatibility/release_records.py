"""Stores the records of the published releases, and compares them with the current code.

A schema or a surface is a flat map of facts. A later release may add facts. It may change or remove a fact
only if `accepted.toml` says why.

Invariants:
  1. `records` has the stored data and formats of every release. A `.json` record holds the facts that its
     release added, changed and removed. Other records are whole.
  2. A record that equals the previous release's has no file, and is listed in the release's `unchanged.txt`.
     Any other missing record is an error, so an unrecorded release cannot pass for its predecessor.
  3. Records are written oldest release first, because each builds on the records before it.
  4. `interfaces` has the interfaces of the latest release only. Each of its records is whole.
"""

import json
import lzma
import re
import tomllib
from pathlib import Path
from typing import Any, Final

import msgspec

from jepsen_tests.releases import LATEST

RECORDS: Final = Path(__file__).with_name("records")
INTERFACES: Final = Path(__file__).with_name("interfaces")
ACCEPTED: Final = tomllib.loads(Path(__file__).with_name("accepted.toml").read_text("utf-8"))
UNCHANGED: Final = "unchanged.txt"
GONE: Final = "(gone)"


def _number(release: str) -> list[int]:
    return [int(part) for part in release.split(".")]


def _releases() -> list[str]:
    return sorted((directory.name for directory in RECORDS.glob("*.*.*")), key=_number)


def is_recorded(release: str, name: str) -> bool:
    """Whether `release` has the record with this file name (invariant 2)."""
    unchanged = RECORDS / release / UNCHANGED
    return (RECORDS / release / name).exists() or (
        unchanged.exists() and name in unchanged.read_text("utf-8").split()
    )


def _files(release: str, name: str) -> list[Path]:
    """Return the files of a record, from the oldest release up to `release`."""
    files = (RECORDS / each / name for each in _releases() if _number(each) <= _number(release))
    return [file for file in files if file.exists()]


def _recorded_files(release: str, name: str) -> list[Path]:
    if not is_recorded(release, name):
        raise FileNotFoundError(f"release {release} has no record {name}: run `make record-release`")
    return _files(release, name)


def _expand(files: list[Path]) -> dict[str, Any]:
    facts: dict[str, Any] = {}
    for file in files:
        differences = json.loads(file.read_bytes())
        facts |= differences.get("added", {}) | differences.get("changed", {})
        for key in differences.get("removed", ()):
            del facts[key]
    return facts


def _differences(old: dict[str, Any], new: dict[str, Any]) -> dict[str, Any]:
    parts = {
        "removed": [key for key in old if key not in new],
        # Compared as JSON, because True == 1 in Python.
        "changed": {
            key: new[key] for key in old if key in new and json.dumps(new[key]) != json.dumps(old[key])
        },
        "added": {key: value for key, value in new.items() if key not in old},
    }
    return {kind: part for kind, part in parts.items() if part}


def write_record(release: str, name: str, packed: bytes) -> None:
    """Store a recorder's MessagePack result under the file name `name`."""
    if later := [
        each for each in _releases() if _number(each) >= _number(release) and is_recorded(each, name)
    ]:
        raise ValueError(
            f"cannot write {name} of {release}, because {later[0]} has it: delete it from there on"
        )
    earlier, directory = _files(release, name), RECORDS / release
    if name.endswith(".json"):
        differences = _differences(_expand(earlier), msgspec.msgpack.decode(packed))
        content = (json.dumps(differences, indent=0) + "\n").encode() if differences or not earlier else None
    else:
        content = (
            None if earlier and lzma.decompress(earlier[-1].read_bytes()) == packed else lzma.compress(packed)
        )
    directory.mkdir(exist_ok=True)
    if content is None:
        with (directory / UNCHANGED).open("ab") as unchanged:
            unchanged.write(f"{name}\n".encode())
    else:
        (directory / name).write_bytes(content)


def read_facts(release: str, record: str) -> dict[str, Any]:
    """Return all facts of a release, including those that it kept from earlier releases."""
    return _expand(_recorded_files(release, f"{record}.json"))


def read_packed(release: str, record: str) -> Any:
    file = _recorded_files(release, f"{record}.msgpack.xz")[-1]
    return msgspec.msgpack.decode(lzma.decompress(file.read_bytes()))


def read_logs(release: str) -> list[list[tuple[bytes, bytes]]]:
    return read_packed(release, "logs")


def write_interface(name: str, packed: bytes) -> None:
    """Store a recorder's MessagePack result for the latest release, under the file name `name`."""
    file = INTERFACES / LATEST / name
    file.parent.mkdir(exist_ok=True)
    if name.endswith(".json"):
        text = json.dumps(msgspec.msgpack.decode(packed), indent=0, sort_keys=True)
        file.write_bytes(f"{text}\n".encode())
    else:
        file.write_bytes(lzma.compress(packed))


def read_interface(record: str) -> Any:
    for file in (INTERFACES / LATEST).glob(f"{record}.*"):
        data = file.read_bytes()
        return json.loads(data) if file.suffix == ".json" else msgspec.msgpack.decode(lzma.decompress(data))
    raise FileNotFoundError(f"release {LATEST} has no record {record}: run `make record-release`")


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
