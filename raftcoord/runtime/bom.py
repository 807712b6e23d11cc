"""Decodes text files that may have a byte-order mark (BOM), be in UTF-16, or use any line ending."""

from __future__ import annotations

import codecs
from typing import Final

_ENCODING_BY_BOM: Final = {  # UTF-32 comes first, because its BOM starts with UTF-16's
    codecs.BOM_UTF8: "utf-8",
    codecs.BOM_UTF32_LE: "utf-32-le",
    codecs.BOM_UTF32_BE: "utf-32-be",
    codecs.BOM_UTF16_LE: "utf-16-le",
    codecs.BOM_UTF16_BE: "utf-16-be",
}


def detect_bom(data: bytes) -> tuple[bytes, str]:
    """Return the leading BOM and its encoding, or (b"", "utf-8") if there is none."""
    return next((each for each in _ENCODING_BY_BOM.items() if data.startswith(each[0])), (b"", "utf-8"))


def decode_text(data: bytes) -> str:
    """Decode `data`, strip its BOM and normalize line endings.

    Raises:
        ValueError: `data` is not valid text. The message is meant to follow the file name.
    """
    bom, encoding = detect_bom(data)
    try:
        text = data.removeprefix(bom).decode(encoding)
    except UnicodeDecodeError:
        raise ValueError("is neither UTF-8 text nor UTF-16 text with a byte-order mark") from None
    return text.replace("\r\n", "\n").replace("\r", "\n")
