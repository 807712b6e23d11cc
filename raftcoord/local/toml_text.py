"""A minimal TOML writer for generated configuration files. The standard library can only read TOML."""

import json
from collections.abc import Mapping
from typing import Any


def toml_text(settings: Mapping[str, Any]) -> str:
    """Serialize settings as TOML: scalars and lists first, then tables.

    Raises:
        TypeError: a value has an unsupported type.
    """
    tables = {key: value for key, value in settings.items() if isinstance(value, Mapping)}
    lines = [f"{key} = {_value(value)}" for key, value in settings.items() if key not in tables]
    for key, table in tables.items():
        lines += ["", f"[{key}]", *(f"{_value(name)} = {_value(value)}" for name, value in table.items())]
    return "\n".join(lines) + "\n"


def _value(value: Any) -> str:
    if value is None:
        raise TypeError("a setting cannot be None")
    # These JSON values are valid TOML, except that TOML also requires DEL to be escaped.
    return json.dumps(value, ensure_ascii=False).replace("\x7f", "\\u007f")
