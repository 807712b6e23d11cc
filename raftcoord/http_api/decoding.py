"""Decodes the parts of a request: the JSON body, the query string and the idempotency key."""

import codecs
import re
from collections.abc import Mapping
from typing import Any, Final

import msgspec

from raftcoord.http_api.errors import ApiError
from raftcoord.http_api.routes import ROUTES
from raftcoord.http_api.routes.base import Call, Namespace
from raftcoord.http_api.routes.sessions import CANCELLABLE, WaitCancel
from raftcoord.protocol.sanitize import sanitize_error
from raftcoord.protocol.values import DEPTH_MAX

IDEMPOTENCY_KEY_PATTERN: Final = "^[!-~]{1,255}$"
NO_NAMESPACE: Final = Namespace()
_DECODERS: Final = {route: msgspec.json.Decoder(route).decode for route in ROUTES}
_USER_DATA_FIELDS: Final = frozenset({"value", "expected_value", "delta", "request"})


def decode_call(route: type[Call], body: bytes, content_encoding: str | None = None) -> Call:
    """Decode and validate a request body. Raises ApiError."""
    body = body.removeprefix(codecs.BOM_UTF8)  # Windows tools write it
    try:
        try:
            call: Call = _DECODERS[route](body)
        except msgspec.ValidationError:  # JSON Schema counts 3.0 as an integer, and some generators send it
            call = msgspec.convert(_with_integers(msgspec.json.decode(body)), route)
    except RecursionError:
        raise ApiError("bad_request", f"the body is nested deeper than {DEPTH_MAX} levels") from None
    except ValueError as error:
        # The header alone is no reason to refuse: some callers put a charset there.
        is_encoded = content_encoding is not None and content_encoding.lower() != "identity"
        if is_encoded and not isinstance(error, msgspec.ValidationError):
            raise ApiError(
                "unsupported_encoding", "the gateway does not decompress bodies: send plain JSON"
            ) from None
        raise ApiError("bad_request", sanitize_error(f"invalid request body: {error!s:.300}")) from None
    return call


def decode_cancelled_call(cancel: WaitCancel) -> Call:
    """Decode the call that a cancellation repeats. Raises ApiError."""
    return decode_call(CANCELLABLE[cancel.route], msgspec.json.encode(cancel.request))


def _with_integers(part: Any) -> Any:
    """Convert floats without a fraction to integers, except in the caller's own values."""
    if type(part) is dict:
        return {key: item if key in _USER_DATA_FIELDS else _with_integers(item) for key, item in part.items()}
    if type(part) is list:
        return [_with_integers(item) for item in part]
    return int(part) if type(part) is float and part.is_integer() else part


def decode_namespace(query: Mapping[str, str]) -> Namespace:
    """Decode a query string that is not empty. Raises ApiError, so that a typo cannot hit other objects."""
    if len(query) != 1 or not query.get("namespace"):
        raise ApiError("bad_request", "the only query parameter is `namespace`, which must not be empty")
    return Namespace(query["namespace"])


def check_idempotency_key(key: str) -> None:
    """Raise ApiError if the key is invalid."""
    if not re.fullmatch(IDEMPOTENCY_KEY_PATTERN, key):
        raise ApiError(
            "bad_request", "Idempotency-Key must be 1 to 255 visible ASCII characters, such as a UUID"
        )
