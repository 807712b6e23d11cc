"""Framing: streams split at any point, size limits checked before allocation, and malformed frames."""

import math
import tracemalloc
from typing import Any

import msgpack
import pytest

from raftcoord.protocol.errors import BadRequest
from raftcoord.protocol.frames import (
    FRAME_BYTES_MAX,
    HEADER_BYTES,
    FrameDecoder,
    FrameError,
    decode_payload,
    encode_frame,
)

MESSAGES: list[Any] = [
    ["raftcoord", 1, "session", {"session": 0, "nonce": b"n" * 16, "ttl_ms": 10_000}],
    [],
    [1, 0, 16, b"name", b"x" * 300],
    None,
    [2, [0, 1], 33, b"q", 0, -1, False],
]
STREAM = b"".join(map(encode_frame, MESSAGES))


def framed(payload: bytes) -> bytes:
    return len(payload).to_bytes(HEADER_BYTES, "big") + payload


def test_frame_is_big_endian_length_followed_by_msgpack() -> None:
    assert encode_frame([1, "a", b"b"]) == b"\x00\x00\x00\x07\x93\x01\xa1a\xc4\x01b"


def test_frame_decoder_handles_stream_split_at_any_byte() -> None:
    for cut in range(len(STREAM) + 1):
        decoder = FrameDecoder()
        assert decoder.feed(STREAM[:cut]) + decoder.feed(STREAM[cut:]) == MESSAGES, cut
        assert decoder.buffered_bytes == 0, cut


def test_frame_decoder_emits_message_only_after_last_byte() -> None:
    decoder = FrameDecoder()
    frame = encode_frame([1, b"value"])
    assert [decoder.feed(frame[i : i + 1]) for i in range(len(frame))] == [[]] * (len(frame) - 1) + [
        [[1, b"value"]]
    ]


@pytest.mark.parametrize("length", [101, 2**31, 2**32 - 1])
def test_oversized_frame_is_rejected_from_header_alone(length: int) -> None:
    decoder = FrameDecoder(frame_bytes_max=100)
    with pytest.raises(FrameError, match=f"frame of {length} bytes exceeds the limit of 100"):
        decoder.feed(length.to_bytes(HEADER_BYTES, "big"))


def test_frame_at_exact_size_limit_is_accepted() -> None:
    payload = msgpack.packb(b"x" * 98)
    assert len(payload) == 100
    assert FrameDecoder(frame_bytes_max=100).feed(framed(payload)) == [b"x" * 98]


def test_oversized_frame_after_valid_frame_is_rejected() -> None:
    with pytest.raises(FrameError, match="exceeds the limit"):
        FrameDecoder(frame_bytes_max=100).feed(encode_frame([1]) + (101).to_bytes(HEADER_BYTES, "big"))


def test_frame_decoder_does_not_preallocate_announced_length() -> None:
    decoder = FrameDecoder()
    tracemalloc.start()
    try:
        decoder.feed(FRAME_BYTES_MAX.to_bytes(HEADER_BYTES, "big") + b"\x90")
        _, peak_bytes = tracemalloc.get_traced_memory()
    finally:
        tracemalloc.stop()
    assert peak_bytes < 64 * 1024
    assert decoder.buffered_bytes == HEADER_BYTES + 1


def test_fragmented_frame_is_copied_only_once() -> None:
    decoder, frame = FrameDecoder(decode=len), framed(bytes(1_000_000))
    pieces = [frame[start : start + 65536] for start in range(0, len(frame), 65536)]
    tracemalloc.start()
    try:
        messages = [message for piece in pieces for message in decoder.feed(piece)]
        _, peak_bytes = tracemalloc.get_traced_memory()
    finally:
        tracemalloc.stop()
    assert (messages, decoder.buffered_bytes) == ([1_000_000], 0)
    assert peak_bytes < 1.5 * len(frame)


def test_oversized_msgpack_array_header_is_rejected_without_allocation() -> None:
    claim = b"\xdd" + (900_000).to_bytes(4, "big")
    tracemalloc.start()
    try:
        with pytest.raises(FrameError):
            decode_payload(claim * 500)
        _, peak_bytes = tracemalloc.get_traced_memory()
    finally:
        tracemalloc.stop()
    assert peak_bytes < 1024 * 1024


@pytest.mark.parametrize(
    "payload",
    [
        pytest.param(b"", id="empty"),
        pytest.param(b"\xc1", id="byte that msgpack never uses"),
        pytest.param(b"\x92\x01", id="array that lacks an item"),
        pytest.param(b"\x01\x02", id="two values"),
        pytest.param(b"\xa2\xff\xfe", id="text that is not UTF-8"),
        pytest.param(b"\xdd\xff\xff\xff\xff", id="array of 4 G items"),
        pytest.param(b"\xdf\xff\xff\xff\xff", id="map of 4 G items"),
        pytest.param(b"\xc6\xff\xff\xff\xff", id="bytes of 4 GB"),
        pytest.param(b"\x81\x90\x01", id="map with a list as key"),
        pytest.param(b"\x91" * 5000 + b"\x01", id="5000 levels"),
        pytest.param(b"\x81\x01" * 5000 + b"\x01", id="5000 levels of maps"),
        pytest.param(b"\xd4\x01\x90", id="extension"),
        pytest.param(b"\x91\xc7\x03\x05abc", id="extension inside an array"),
        pytest.param(b"\xc7\x05\xff12345", id="timestamp of a wrong size"),
    ],
)
def test_malformed_frame_payload_raises_frame_error(payload: bytes) -> None:
    with pytest.raises(FrameError, match="malformed frame"):
        FrameDecoder().feed(framed(payload))


def test_frame_error_is_subclass_of_bad_request() -> None:
    assert issubclass(FrameError, BadRequest)


def test_msgpack_timestamp_decodes_to_float() -> None:
    decoded = decode_payload(msgpack.packb(msgpack.Timestamp(5, 500_000_000)))
    assert type(decoded) is float
    assert math.isclose(decoded, 5.5)
