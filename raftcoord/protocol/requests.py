"""Encoding and validation of client requests, and of the command batches in the log.

A request is `[sequence, acked, operation]`, a command is `[session, sequence, acked, operation]`, and a log
entry is `[now_ms, [command, …]]`. The first three fields of a command drive request deduplication:

  - session: the session id, which the state machine assigns. 0 is the leader itself.
  - sequence: a positive number that the client chooses, unique in its session. It is 0 in session 0.
  - acked: N or [N, c1, c2, …]. The client has the results of all sequence numbers <= N, except for waits that
    returned `Code.WAITING`. c1, c2, … are such waits whose final results it has also received.

Invariants:
  1. An overlong list is rejected before memory is allocated for it.
  2. An invalid request costs a replica no more than a valid one: it is decoded to plain values only if it is
     small or has few parts.
"""

import functools
from collections.abc import Callable
from typing import Annotated, Any, Final, Generic, NamedTuple, TypeAlias, TypeVar, Union, get_args

import msgpack
import msgspec
from msgspec import Meta, Struct

from raftcoord.protocol.errors import Code
from raftcoord.protocol.fenced import Fenced
from raftcoord.protocol.frames import FrameError, TooManyParts, decode_payload
from raftcoord.protocol.operation import (
    BATCH_ITEMS_MAX,
    SEQUENCE_MAX,
    Blob,
    Counter,
    LeaderOperation,
    Operation,
    name_of,
)
from raftcoord.protocol.values import VALUE_BYTES_MAX, version_of

TIME_MS_MAX: Final = 2**62
LONG_POLL_S: Final = 5.0  # how long a replica may hold a "follow" request
PLAIN_BYTES_MAX: Final = 16 * 1024  # messages up to this size may have any shape
CONTROL_REQUEST_BYTES_MAX: Final = 1280 * 1024  # fits two lists of 1000 permission patterns
CONTROL_REQUEST_PARTS_MAX: Final = 20_000  # decoding budget: see `PartCounter`

Acked: TypeAlias = Counter | Annotated[list[Counter], Meta(min_length=1, max_length=BATCH_ITEMS_MAX)]
Operations: TypeAlias = frozenset[type[Operation[Any]]]

_O = TypeVar("_O")
_encode: Final = msgspec.msgpack.Encoder().encode
_ARRAY_OF_3: Final = b"\x93"
_HEAD_BYTES: Final = 14  # an array header and a leading integer
_ACKED_BYTES_MAX: Final = 128 * 1024
_TOO_LARGE: Final = f"length <= {VALUE_BYTES_MAX}"  # matches msgspec's error message

# Everything that a msgspec decoder raises on bad input.
DECODE_ERRORS: Final = (msgspec.MsgspecError, TypeError, ValueError, RecursionError)


class Request(Struct, Generic[_O], array_like=True, forbid_unknown_fields=True, gc=False):
    """An operation as a client sends it."""

    sequence: Annotated[int, Meta(ge=1, le=SEQUENCE_MAX)]
    acked: Acked
    operation: _O


class ReceivedRequest(Request[_O], Generic[_O]):
    """A decoded request. `packed` is not a wire field: it keeps the raw bytes, with a minimal array
    header.
    """

    packed: bytes = b""


class Command(Struct, Generic[_O], array_like=True, forbid_unknown_fields=True, gc=False):
    """A request together with its session id, as stored in the log."""

    session: Counter
    sequence: Counter
    acked: Acked
    operation: _O


def _union_of(operations: Operations) -> Any:
    """Return the type of these operations. If `Fenced` is among them, it can wrap their client writes."""
    members: list[Any] = sorted(operations - {Fenced}, key=tag_of)
    writes = frozenset(each for each in members if each.is_write and not issubclass(each, LeaderOperation))
    if writes and Fenced in operations:
        members.append(Fenced[_union_of(writes)])  # type: ignore[misc]
    return Union[tuple(members)]  # noqa: UP007  # the types are known only at run time


def tag_of(operation: type[Operation[Any]]) -> int:
    """Return the operation's numeric tag on the wire."""
    tag = operation.__struct_config__.tag
    assert isinstance(tag, int)
    return tag


class Rejection(NamedTuple):
    """The status code and reason with which an operation is rejected."""

    code: Code
    text: str


class UndecodedRequest(NamedTuple):
    """A large message that was rejected without being decoded. `number` is the request number to reply to."""

    number: int
    rejection: Rejection


@functools.cache
def request_decoder(operations: Operations) -> Callable[[bytes], Any]:
    """Return a decoder for the messages that a client sends after opening a session.

    The decoder returns a `ReceivedRequest` for one of `operations`, plain values for any other message, or an
    `UndecodedRequest` if that message is too large. It may raise `FrameError`.
    """
    decode = msgspec.msgpack.Decoder(ReceivedRequest[_union_of(operations)]).decode  # type: ignore[misc]

    def decode_message(payload: bytes) -> Any:
        try:
            packed = payload if payload[:1] == _ARRAY_OF_3 else _normalize_header(payload)
            request = decode(packed)
        except DECODE_ERRORS as error:
            if len(payload) <= PLAIN_BYTES_MAX:
                return decode_payload(payload)
            return _decode_large(payload, operations, str(error))
        request.packed = packed
        return request

    return decode_message


def _normalize_header(request: bytes) -> bytes:
    """Re-encode a request with a minimal array header. Raises `DECODE_ERRORS` unless it has three items."""
    return _encode(msgspec.msgpack.decode(request, type=tuple[msgspec.Raw, msgspec.Raw, msgspec.Raw]))


def _decode_large(payload: bytes, operations: Operations, reason: str) -> Any:
    """Decode a large control request to plain values. Return an `UndecodedRequest` for anything else."""
    number = _peek_number(payload)
    if number is None or number > SEQUENCE_MAX:
        raise FrameError(f"malformed frame: {reason}")
    if number <= 0:
        try:
            if len(payload) <= CONTROL_REQUEST_BYTES_MAX:
                return decode_payload(payload, CONTROL_REQUEST_PARTS_MAX)
        except TooManyParts:
            pass
        return UndecodedRequest(number, Rejection(Code.MALFORMED, "the control request is too large"))
    tag = _peek_number(_peek_operation(payload))
    operation = None if tag is None else _by_tag(operations).get(tag)
    if operation is None:
        return UndecodedRequest(number, _unknown_operation(type(tag).__name__ if tag is None else tag))
    code = Code.TOO_LARGE if _TOO_LARGE in reason else Code.MALFORMED
    return UndecodedRequest(number, _rejection(operation, reason, code))


def _peek_number(packed: bytes) -> int | None:
    """Return the first item of a packed list, or None if that is not an integer."""
    head = msgpack.Unpacker()
    head.feed(packed[:_HEAD_BYTES])
    try:
        head.read_array_header()
        number = head.unpack()
    except ValueError, msgpack.UnpackException:
        return None
    return number if type(number) is int else None


def _peek_operation(request: bytes) -> bytes:
    """Return the first bytes of the operation in a packed request, or b"" if there is none."""
    head = msgpack.Unpacker()
    head.feed(request[:_ACKED_BYTES_MAX])
    try:
        head.read_array_header()
        head.skip()
        head.skip()
    except ValueError, msgpack.UnpackException:
        return b""
    return request[head.tell() : head.tell() + _HEAD_BYTES]


@functools.cache
def entry_decoder(
    operations: Operations,
) -> Callable[[bytes | memoryview], tuple[int, list[Command[Operation[Any]]]]]:
    """Return a decoder for log entries with these operations. It raises one of `DECODE_ERRORS`."""
    now_ms = Annotated[int, Meta(ge=0, le=TIME_MS_MAX)]
    return msgspec.msgpack.Decoder(tuple[now_ms, list[Command[_union_of(operations)]]]).decode  # type: ignore[misc]


@functools.cache
def operation_converter(operations: Operations) -> Callable[[Any], Operation[Any]]:
    """Return a function that converts plain values to an operation. It raises one of `DECODE_ERRORS`."""
    decode = msgspec.msgpack.Decoder(_union_of(operations)).decode
    # `msgspec.convert` inspects the types on every call, which is ten times slower.
    return lambda plain: decode(_encode(plain))


def version_needed(operation: Operation[Any]) -> int:
    """Return the lowest cluster version in which this operation and its values may be logged.

    If the encoded request contains no `VERSION_MARKER` byte, the result is simply `operation.since`.
    """
    return max(operation.since, _max_value_version(operation))


def _max_value_version(part: Struct) -> int:
    newest = 1
    for name in _value_fields(type(part)):
        field = getattr(part, name)
        for value in field if type(field) is list else (field,):
            if type(value) is bytes:
                newest = max(newest, version_of(value))
            elif isinstance(value, Struct):  # nested in a transaction
                newest = max(newest, _max_value_version(value))
    return newest


@functools.cache
def _value_fields(part: type[Struct]) -> tuple[str, ...]:
    """Return the names of the fields that can contain user values."""
    return tuple(field.name for field in msgspec.structs.fields(part) if _has_values(field.type))


def _has_values(kind: Any) -> bool:
    if isinstance(kind, type) and issubclass(kind, Struct):
        return bool(_value_fields(kind))
    return kind == Blob or isinstance(kind, TypeVar) or any(map(_has_values, get_args(kind)))


def validate_operation(plain: Any, operations: Operations) -> Rejection | None:
    """Validate an operation given as plain values. Return the rejection, or None if it is valid."""
    try:
        operation_converter(operations)(plain)
    except DECODE_ERRORS as error:
        tag = plain[0] if type(plain) is list and plain else None
        operation = _by_tag(operations).get(tag) if type(tag) is int else None
        if operation is Fenced and len(plain) > 1 and (reason := _validate_write(plain[1], operations)):
            return reason
        if operation is not None:
            return _validate_fields(operation, plain[1:]) or _rejection(operation, str(error))
        # Show only an int, because repr fails on deeply nested values.
        return _unknown_operation(tag if type(tag) is int else type(tag).__name__)
    return None


def _validate_write(plain: Any, operations: Operations) -> Rejection | None:
    """Return the rejection that the write inside a `Fenced` would get by itself. Nesting cannot recurse."""
    return validate_operation(plain, operations - {Fenced})


def _unknown_operation(shown: int | str) -> Rejection:
    return Rejection(Code.UNKNOWN_OPERATION, f"unknown operation {shown}: not supported by this release")


def _rejection(operation: type[Operation[Any]], text: str, code: Code = Code.MALFORMED) -> Rejection:
    return Rejection(code, f"{name_of(operation)}: {text}")


def _validate_fields(operation: type[Operation[Any]], values: list[Any]) -> Rejection | None:
    """Return the rejection for the first invalid field, or None if each field is valid by itself."""
    for (name, decode), value in zip(_field_decoders(operation), values, strict=False):
        try:
            decode(_encode(value))
        except DECODE_ERRORS as error:
            parts = value if type(value) is list else [value]
            is_too_large = any(type(part) is bytes and len(part) > VALUE_BYTES_MAX for part in parts)
            return _rejection(
                operation, f"{name}: {error}", Code.TOO_LARGE if is_too_large else Code.MALFORMED
            )
    return None


@functools.cache
def _by_tag(operations: Operations) -> dict[int, type[Operation[Any]]]:
    return {tag_of(operation): operation for operation in operations}


@functools.cache
def _field_decoders(operation: type[Operation[Any]]) -> list[tuple[str, Callable[[bytes], Any]]]:
    fields = msgspec.structs.fields(operation)
    return [(field.name, msgspec.msgpack.Decoder(field.type).decode) for field in fields]
