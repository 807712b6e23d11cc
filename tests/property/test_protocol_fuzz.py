"""For arbitrary bytes and values, the wire layer either returns a value or raises its own error type."""

from __future__ import annotations

import datetime
import uuid
from typing import Any

import msgpack
import msgspec
from hypothesis import example, given
from hypothesis import strategies as st
from value_strategies import (
    BLOBS,
    INTS,
    PLAIN,
    SCALARS,
    TEXT,
    VALUES,
    unhurried,
)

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


@unhurried
@given(VALUES)
def test_values_come_back_equal_and_of_the_same_types_and_have_one_blob(value: Any) -> None:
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


@unhurried
@given(SCALARS)
@example(datetime.datetime(2024, 10, 27, 2, 30, fold=1))
@example(datetime.time(2, 30, fold=1))
def test_a_value_of_a_subclass_comes_back_with_all_that_it_had(value: Any) -> None:
    assert described(unpack_value(pack_value(as_subclass(value)))) == described(value)


@unhurried
@given(BLOBS)
@example(b"\xd6\xff\x00\x00\x00\x00")
def test_a_blob_unpacks_to_what_can_be_packed_or_is_a_bad_request(blob: bytes) -> None:
    try:
        value = unpack_value(blob)
    except (BadRequest, UnsupportedVersion):
        return
    assert described(unpack_value(pack_value(value))) == described(value)


@unhurried
@given(VALUES, st.data())
def test_a_cut_or_changed_blob_never_raises_anything_else(value: Any, data: st.DataObject) -> None:
    blob = bytearray(pack_value(value))
    blob[data.draw(st.integers(0, len(blob) - 1))] = data.draw(st.integers(0, 255))
    for damaged in (bytes(blob), bytes(blob[: data.draw(st.integers(0, len(blob)))])):
        try:
            unpack_value(damaged)
        except (BadRequest, UnsupportedVersion):
            continue


@unhurried
@given(NAMES, NAMES)
def test_names_come_back_and_keys_are_equal_only_for_equal_names(left: Any, right: Any) -> None:
    left_key, right_key = pack_name(left), pack_name(right)
    assert described(unpack_value(left_key)) == described(left)
    assert (left_key == right_key) == (described(left) == described(right))


@unhurried
@given(st.lists(PLAIN, max_size=6), st.data())
def test_a_stream_in_any_pieces_gives_its_messages(messages: list[Any], data: st.DataObject) -> None:
    stream = b"".join(map(encode_frame, messages))
    decoder = FrameDecoder()
    found: list[Any] = []
    while stream:
        size = data.draw(st.integers(1, len(stream)))
        found += decoder.feed(stream[:size])
        stream = stream[size:]
    assert described(found) == described(messages)
    assert decoder.buffered_bytes == 0


@unhurried
@given(st.lists(st.binary(max_size=60), max_size=6))
def test_any_bytes_are_messages_or_a_frame_error(pieces: list[bytes]) -> None:
    decoder = FrameDecoder(frame_bytes_max=64)
    try:
        for piece in pieces:
            decoder.feed(piece)
            assert decoder.buffered_bytes <= 4 + 64
    except FrameError:
        pass


@unhurried
@given(st.binary(max_size=200))
def test_any_payload_decodes_to_plain_values_or_is_a_frame_error(payload: bytes) -> None:
    try:
        message = decode_payload(payload)
    except FrameError:
        return
    assert described(decode_payload(msgpack.packb(message))) == described(message)


@unhurried
@given(PLAIN | st.lists(PLAIN, max_size=4).flatmap(lambda rest: TAGS.map(lambda tag: [tag, *rest])))
def test_an_operation_is_taken_or_refused_in_a_short_line(plain: Any) -> None:
    refusal = validate_operation(plain, REQUESTS)
    if refusal is None:
        assert type(operation_converter(REQUESTS)(plain)) in REQUESTS
    else:
        assert refusal.code in (Code.UNKNOWN_OPERATION, Code.MALFORMED)
        assert "\n" not in refusal.text
        assert len(refusal.text) < 160


@unhurried
@given(INTS | PLAIN, INTS | PLAIN, st.sampled_from([[20, b"n"], [49, 1]]) | PLAIN)
def test_any_payload_is_a_request_or_plain_values(sequence: Any, acked: Any, operation: Any) -> None:
    payload = msgpack.packb([sequence, acked, operation])
    try:
        request = request_decoder(REQUESTS)(payload)
    except DECODE_ERRORS:
        return
    again = msgpack.unpackb(msgspec.msgpack.encode(request), strict_map_key=False)
    assert msgpack.packb(again[:2]) == msgpack.packb(
        [sequence, acked]
    )  # one may be a NaN, which equals nothing
