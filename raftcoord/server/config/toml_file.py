"""Reads the file with settings, as editors and people save it; `sources.py` reads the other sources.

Invariants:
  1. What a file marks is understood: UTF-16 and UTF-32 with a byte-order mark, and all line ends.
  2. Every refusal names the file, the line or the key, and says what to change. It shows no value: that may
     be the secret.
"""

from __future__ import annotations

import os
import re
import tomllib
from collections.abc import Collection, Iterator, Mapping
from typing import Any, Final

from raftcoord.runtime.bom import detect_bom
from raftcoord.server.config.settings import ConfigError

CONFIG_FILE_BYTES_MAX: Final = 1024 * 1024
_ERROR_LINE: Final = re.compile(r"\(at line (\d+), column \d+\)")
_LINE_KEY: Final = re.compile(r"""\s*(\[*)\s*((?:[\w.\s-]|"[^"]*"|'[^']*')+?)\s*[]=]""", re.ASCII)
_LOOKALIKES: Final = {
    **dict.fromkeys("\u201c\u201d\u201e\u00ab\u00bb", 'typographic quotes; write "'),
    **dict.fromkeys("\u2018\u2019\u201a", "typographic quotes; write '"),
    **dict.fromkeys("\u00a0\u202f\u200b", "a space that is not a plain one"),
}


def read_file(path: str, tables: Mapping[str, Collection[str]]) -> dict[str, Any]:
    """Return the keys of a TOML file, checked for names but not for values.

    Args:
        tables: the settings of each table; those of "" stand above the first one.

    Raises:
        ConfigError: it cannot be read, is not TOML, or has a key that is unknown or in the wrong table.
    """
    try:
        with open(os.path.expanduser(path), "rb") as file:
            data = file.read(CONFIG_FILE_BYTES_MAX + 1)
    except OSError as error:
        raise ConfigError(f"{path}: cannot be read: {error.strerror}") from None
    if len(data) > CONFIG_FILE_BYTES_MAX:
        raise ConfigError(f"{path}: is larger than {CONFIG_FILE_BYTES_MAX} bytes")
    text = _decode(data, path)
    try:
        values = tomllib.loads(text)
    except (tomllib.TOMLDecodeError, RecursionError) as error:
        raise ConfigError(f"{path}: {_explain_syntax_error(text, str(error))}") from None
    for table, known in tables.items():
        inner = values.get(table) if table else values
        if isinstance(inner, dict):
            for key, value in inner.items():
                if problem := _key_error(key, value, table, known, tables):
                    raise ConfigError(f"{path}: {problem}")
    return values


def _decode(data: bytes, path: str) -> str:
    bom, encoding = detect_bom(data)
    data = data.removeprefix(bom)
    try:
        text = data.decode(encoding)
    except UnicodeDecodeError as error:
        line = data.count(b"\n", 0, error.start) + 1
        raise ConfigError(f"{path}: line {line} is not in UTF-8; save the file as UTF-8") from None
    if "\0" in text:
        raise ConfigError(f"{path}: is not text in UTF-8; save the file as UTF-8")
    return text.replace("\r\n", "\n").replace("\r", "\n")


def _explain_syntax_error(text: str, error: str) -> str:
    """Say what is wrong with a text that is not TOML, in words that name the cause if it is a common one."""
    lines = text.split("\n")
    match = _ERROR_LINE.search(error)
    number = int(match[1]) if match else len(text.rstrip().split("\n"))
    keys = list(_keys_of(lines[:number]))
    if keys and keys[-1][0] == number:
        key = keys[-1][1]
        earlier = [line for line, other in keys[:-1] if other == key]
        if earlier:
            return f"{'.'.join(key)!r} is there twice, in lines {earlier[0]} and {number}; remove one of them"
    if number <= len(lines):
        for character, meaning in _LOOKALIKES.items():
            if character in lines[number - 1]:
                return f"line {number} has {meaning}"
    return f"is not valid TOML: {' '.join(error.split())}"


def _keys_of(lines: list[str]) -> Iterator[tuple[int, tuple[str, ...]]]:
    """Yield the number of each line that has a key or begins a table, and the whole path of that."""
    table: tuple[str, ...] = ()
    for number, line in enumerate(lines, 1):
        match = _LINE_KEY.match(line)
        if match is None:
            continue
        try:
            inner: Any = tomllib.loads(f"{match[2]} = 0")
        except tomllib.TOMLDecodeError:
            continue
        names = []
        while isinstance(inner, dict):
            ((name, inner),) = inner.items()
            names.append(name)
        path = tuple(names) if match[1] else (*table, *names)
        if match[1]:
            table = path
        yield number, path


def _key_error(
    key: str, value: Any, table: str, known: Collection[str], tables: Mapping[str, Collection[str]]
) -> str | None:
    """Say what is wrong with a key, if it is unknown or belongs into another table."""
    if key in known:
        return None
    full_name = f"{table}.{key}" if table else key
    for other, settings in tables.items():
        if key in settings:
            here = f"below [{table}]" if table else "above the tables"
            there = f"below [{other}]" if other else "above the first [table]"
            return f"{key!r} stands {here}; it belongs {there}"
    if not known:  # any other name will do
        return None
    plain, is_table = key.lower().replace("-", "_"), isinstance(value, dict)
    import difflib  # only for a mistake

    suggestions = difflib.get_close_matches(
        plain, [each for each in known if is_table <= (each in tables)], n=1
    )
    if suggestions:
        hint = f"; did you mean {full_name.removesuffix(key) + suggestions[0]!r}?"
    else:
        hint = "; settings stand above the first [table]" if is_table else ""
    return f"unknown key {full_name!r}{hint}"
