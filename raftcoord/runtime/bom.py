"""Texts as editors and other systems save them: with a byte-order mark, in UTF-16, with any line ends."""

from __future__ import annotations

import codecs
from typing import Final

_ENCODING_BY_BOM: Final = {  # the mark of UTF-32 begins with that of UTF-16
    codecs.BOM_UTF8: "utf-8",
    codecs.BOM_UTF32_LE: "utf-32-le",
    codecs.BOM_UTF32_BE: "utf-32-be",
    codecs.BOM_UTF16_LE: "utf-16-le",
    codecs.BOM_UTF16_BE: "utf-16-be",
}


def detect_bom(data: bytes) -> tuple[bytes, str]:
    """Return the mark at the beginning of a text, and the encoding that it names; UTF-8 if there is none."""
    return next((each for each in _ENCODING_BY_BOM.items() if data.startswith(each[0])), (b"", "utf-8"))


def decode_text(data: bytes) -> str:
    """Return the text in these bytes, without a mark, and with plain line ends.

    Raises:
        ValueError: it is none; the message goes on after the name of the file.
    """
    bom, encoding = detect_bom(data)
    try:
        text = data.removeprefix(bom).decode(encoding)
    except UnicodeDecodeError:
        raise ValueError("is not text in UTF-8, nor in UTF-16 with a byte-order mark") from None
    return text.replace("\r\n", "\n").replace("\r", "\n")
