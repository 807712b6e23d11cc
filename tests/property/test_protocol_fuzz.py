"""For arbitrary bytes and values, the wire layer either returns a value or raises its own error type."""

import datetime
import uuid
from typing import Any

import msgpack
import msgspec
from hypothesis import example, given
from hypothesis import strategies as st

from raftcoord.machine import Machine
from raftcoord.objects.kinds import KINDS
from raftcoord.protocol.errors import BadRequest, Code, UnsupportedVersion
from raftcoord.protocol.frames import FrameDecoder, FrameError, decode_payload, encode_frame
from raftcoord.protocol.requests import (
    DECODE_ERRORS,
    operation_converter,
    request_decoder,
    tag_of,
    validate_operation,
)
from raftcoord.protocol.values import pack_name, pack_value, unpack_value
from tests.support.value_strategies import (
    BLOBS,
    INTS,
    PLAIN,
    SCALARS,
    TEXT,
    VALUES,
    no_deadline,
)

REQUESTS = Machine(KINDS).requests
TAGS = st.sampled_from(sorted(map(tag_of, REQUESTS)))
NAMES: st.SearchStrategy[Any] = st.recursive(
    INTS | TEXT.filter(bool) | st.binary(min_size=1, max_size=20),
    lambda inner: st.lists(inner, min_size=1, max_size=3).map(tuple),
    max_leaves=5,
)


def described(value: Any) -> Any:
    """Return a form of the value in which == also compares types, so that 1, 1.0 and True differ."""
    if isinstance(value, list | tuple):
        return type(value), [described(item) for item in value]
    if isinstance(value, dict):
        return dict, [(described(key), described(item)) for key, item in value.items()]
    if isinstance(value, set | frozenset):
        return type(value), sorted(repr(described(item)) for item in value)
    if isinstance(value, datetime.datetime | datetime.time):
        return type(value), value.replace(tzinfo=None), value.utcoffset(), value.fold
    return type(value), repr(value)


@no_deadline
@given(VALUES)
def test_random_values_round_trip_with_canonical_encoding(value: Any) -> None:
    blob = pack_value(value)
    assert described(unpack_value(blob)) == described(value)
    assert pack_value(unpack_value(blob)) == blob


def as_subclass(value: Any) -> Any:
    """Return the same value as an instance of a subclass, like those that other libraries define."""
    kind = type(value)
    if value is None or kind is bool:
        return value
    own = type("Own", (kind,), {})
    if kind.__module__ == "datetime":
        return own(*value.__reduce_ex__(4)[1])
    return own(int=value.int) if kind is uuid.UUID else own(value)


@no_deadline
@given(SCALARS)
@example(datetime.datetime(2024, 10, 27, 2, 30, fold=1))
@example(datetime.time(2, 30, fold=1))
def test_random_subclass_values_round_trip_as_base_type(value: Any) -> None:
    assert described(unpack_value(pack_value(as_subclass(value)))) == described(value)


@no_deadline
@given(BLOBS)
@example(b"\xd6\xff\x00\x00\x00\x00")
def test_arbitrary_blob_unpacks_to_packable_value_or_is_rejected(blob: bytes) -> None:
    try:
        value = unpack_value(blob)
    except BadRequest, UnsupportedVersion:
        return
    assert described(unpack_value(pack_value(value))) == described(value)


@no_deadline
@given(VALUES, st.data())
def test_corrupt_value_blob_raises_only_protocol_errors(value: Any, data: st.DataObject) -> None:
    blob = bytearray(pack_value(value))
    blob[data.draw(st.integers(0, len(blob) - 1))] = data.draw(st.integers(0, 255))
    for corrupt in (bytes(blob), bytes(blob[: data.draw(st.integers(0, len(blob)))])):
        try:
            unpack_value(corrupt)
        except BadRequest, UnsupportedVersion:
            continue


@no_deadline
@given(NAMES, NAMES)
def test_random_names_round_trip_with_distinct_keys(left: Any, right: Any) -> None:
    left_key, right_key = pack_name(left), pack_name(right)
    assert described(unpack_value(left_key)) == described(left)
    assert (left_key == right_key) == (described(left) == described(right))


@no_deadline
@given(st.lists(PLAIN, max_size=6), st.data())
def test_frame_decoder_reassembles_randomly_split_stream(messages: list[Any], data: st.DataObject) -> None:
    stream = b"".join(map(encode_frame, messages))
    decoder = FrameDecoder()
    found: list[Any] = []
    while stream:
        size = data.draw(st.integers(1, len(stream)))
        found += decoder.feed(stream[:size])
        stream = stream[size:]
    assert described(found) == described(messages)
    assert decoder.buffered_bytes == 0


@no_deadline
@given(st.lists(st.binary(max_size=60), max_size=6))
def test_frame_decoder_raises_only_frame_error_on_arbitrary_bytes(pieces: list[bytes]) -> None:
    decoder = FrameDecoder(frame_bytes_max=64)
    try:
        for piece in pieces:
            decoder.feed(piece)
            assert decoder.buffered_bytes <= 4 + 64
    except FrameError:
        pass


@no_deadline
@given(st.binary(max_size=200))
def test_arbitrary_payload_decodes_to_plain_values_or_raises_frame_error(payload: bytes) -> None:
    try:
        message = decode_payload(payload)
    except FrameError:
        return
    assert described(decode_payload(msgpack.packb(message))) == described(message)


@no_deadline
@given(PLAIN | st.lists(PLAIN, max_size=4).flatmap(lambda rest: TAGS.map(lambda tag: [tag, *rest])))
def test_arbitrary_operation_is_accepted_or_rejected_with_short_reason(plain: Any) -> None:
    refusal = validate_operation(plain, REQUESTS)
    if refusal is None:
        assert type(operation_converter(REQUESTS)(plain)) in REQUESTS
    else:
        assert refusal.code in (Code.UNKNOWN_OPERATION, Code.MALFORMED)
        assert "\n" not in refusal.text
        assert len(refusal.text) < 160


@no_deadline
@given(INTS | PLAIN, INTS | PLAIN, st.sampled_from([[20, b"n"], [49, 1]]) | PLAIN)
def test_request_decoder_preserves_sequence_and_acked_of_arbitrary_payload(
    sequence: Any, acked: Any, operation: Any
) -> None:
    payload = msgpack.packb([sequence, acked, operation])
    try:
        request = request_decoder(REQUESTS)(payload)
    except DECODE_ERRORS:
        return
    again = msgpack.unpackb(msgspec.msgpack.encode(request), strict_map_key=False)
    assert msgpack.packb(again[:2]) == msgpack.packb(
        [sequence, acked]
    )  # one may be a NaN, which equals nothing
