"""Where a client finds its token: given by the program, or in the environment.

Invariants:
  1. The token is read anew for each connection, so that a rotated one is used without a restart.
  2. It is in no repr, log or pickle: an unpickled client takes the token of its own environment.
  3. A token is taken as people save it: from any editor, in quotes, or as the line that sets the variable.
"""

from __future__ import annotations

import os
import re
from collections.abc import Mapping
from typing import Final

from raftcoord.protocol.authentication import Credential
from raftcoord.protocol.sanitize import redact_tokens
from raftcoord.protocol.tokens import SECRET_PRINCIPAL, Token
from raftcoord.runtime.bom import decode_text

TOKEN_ENVIRONMENT: Final = "RAFTCOORD_TOKEN"
TOKEN_FILE_ENVIRONMENT: Final = "RAFTCOORD_TOKEN_FILE"
_TOKEN_BYTES_MAX: Final = 4096
_SETTING: Final = re.compile(r"(?:export\s+|set(?:x)?\s+|\$env:)?RAFTCOORD_TOKEN\s*[=\s]\s*", re.IGNORECASE)
_STRIP_CHARS: Final = " \t\r\n\ufeff\u200b\xa0;\"'`\u201c\u201d\u201e\u2018\u2019\u00ab\u00bb"


class TokenSource:
    """Finds the token of one client.

    Args:
        token: its text; None to look into the environment, and "" for no token at all.
        environment: where to look; an empty one for a cluster that this program has started itself.

    Raises:
        ValueError: the text is no token.
    """

    def __init__(self, token: str | None = None, *, environment: Mapping[str, str] = os.environ) -> None:
        self._given = _parse(token) if token else None
        self._environment = {} if token == "" else environment

    def __repr__(self) -> str:
        return f"<TokenSource given={self._given is not None}>"

    @classmethod
    def of_secret(cls, secret: str) -> TokenSource:
        """Return the source for an administrator who knows the `secret` of the replicas."""
        source = cls()
        source._given = Credential(SECRET_PRINCIPAL, secret.encode())
        return source

    @property
    def is_given(self) -> bool:
        """Whether the program has named a token."""
        return self._given is not None

    def find(self) -> Credential | None:
        """Return what to prove now; None if there is no token.

        Raises:
            ValueError: what is there is no token, or cannot be read.
        """
        if self._given is not None:
            return self._given
        text = self._environment.get(TOKEN_ENVIRONMENT, "").strip()
        if text:
            return _parse_from_source(TOKEN_ENVIRONMENT, text)
        path = self._environment.get(TOKEN_FILE_ENVIRONMENT, "").strip()
        return _parse_from_source(redact_tokens(path), _read_token_file(path)) if path else None

    def problem(self) -> str:
        """Return why there is no token to prove although one was named; "" if all is well."""
        try:
            self.find()
        except ValueError as error:
            return str(error)
        return ""


def _read_token_file(path: str) -> str:
    try:
        with open(path, "rb") as file:
            return decode_text(file.read(_TOKEN_BYTES_MAX))
    except OSError as error:
        raise ValueError(f"cannot read the token in {redact_tokens(repr(path))}: {error.strerror}") from None
    except ValueError as error:
        raise ValueError(f"{path!r} has no token: it {error}") from None


def _parse_from_source(source: str, text: str) -> Credential:
    try:
        return _parse(text)
    except ValueError as error:
        raise ValueError(f"{source}: {error}") from None


def _parse(text: str) -> Credential:
    if not isinstance(text, str):
        raise TypeError(f"a token is a str, not {type(text).__qualname__}")
    token = Token.parse(_strip_token(text))
    return Credential(token.name, token.secret)


def _strip_token(text: str) -> str:
    """Return a token without what people put around it; comments and empty lines do not count."""
    lines = [line.partition("#")[0].strip(_STRIP_CHARS) for line in text.splitlines()]
    lines = [line for line in lines if line]
    if len(lines) > 1:  # a file with several settings
        lines = [line for line in lines if _SETTING.match(line)] or lines
    return _SETTING.sub("", lines[0], count=1).strip(_STRIP_CHARS) if len(lines) == 1 else text
