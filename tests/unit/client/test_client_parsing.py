"""Durations, addresses, backoff and client-side argument validation."""

import datetime
from bisect import bisect_left
from collections.abc import Callable
from decimal import Decimal
from fractions import Fraction
from typing import Any

import pytest

import raftcoord
from raftcoord import aio
from raftcoord.client.addresses import parse_addresses
from raftcoord.client.client import check_client_name
from raftcoord.client.net.backoff import BACKOFF_INITIAL_S, BACKOFF_MAX_S, Backoff
from raftcoord.client.session.keepalive import silence_timeout_s
from raftcoord.client.session.state import LISTED_MAX
from raftcoord.client.timeouts import parse_delay_ms, parse_duration, parse_duration_ms, parse_timeout
from raftcoord.client.values import batches
from raftcoord.client.values.batches import pack_items
from raftcoord.objects.lock.handle import check_names, check_num_locks
from raftcoord.objects.queue.operations import Put
from raftcoord.objects.variable.handle import NOT_GIVEN, UNSET, pack_condition
from raftcoord.protocol.errors import ValueTooLarge
from raftcoord.protocol.frames import FRAME_BYTES_MAX, encode_frame
from raftcoord.protocol.operation import BATCH_ITEMS_MAX, SEQUENCE_MAX
from raftcoord.protocol.values import NAME_BYTES_MAX, pack_name
from raftcoord.runtime import SystemRng


@pytest.mark.parametrize(
    ("timeout", "seconds"),
    [
        (None, None),
        (float("inf"), None),
        (0, 0.0),
        (1.5, 1.5),
        (3, 3.0),
        ("200ms", 0.2),
        ("10s", 10.0),
        ("2m", 120.0),
        (" 1.5 h ", 5400.0),
        ("250 us", 0.00025),
        (".5s", 0.5),
        ("1e-2s", 0.01),
        ("7", 7.0),
        ("2 Minutes", 120.0),
        (datetime.timedelta(milliseconds=1500), 1.5),
        (Decimal("0.5"), 0.5),
        (Fraction(1, 4), 0.25),
    ],
)
def test_parse_timeout_converts_supported_forms_to_seconds(timeout: Any, seconds: float | None) -> None:
    assert parse_timeout(timeout) == pytest.approx(seconds)


@pytest.mark.parametrize(
    ("timeout", "error"),
    [
        (-1, ValueError),
        (float("nan"), ValueError),
        ("", ValueError),
        ("ten", ValueError),
        ("10 parsecs", ValueError),
        ("-5s", ValueError),
        ("1s2s", ValueError),
        (datetime.timedelta(seconds=-1), ValueError),
        (True, TypeError),
        ([1], TypeError),
        (b"1s", TypeError),
    ],
)
def test_parse_timeout_rejects_invalid_values(timeout: Any, error: type[Exception]) -> None:
    with pytest.raises(error, match=r"timeout|duration"):
        parse_timeout(timeout)


@pytest.mark.parametrize("duration", [None, 0, "0s", float("inf"), -1])
def test_parse_duration_requires_finite_positive_value(duration: Any) -> None:
    with pytest.raises(ValueError, match="session_ttl"):
        parse_duration(duration, what="session_ttl")


@pytest.mark.parametrize("parse", [parse_duration_ms, parse_delay_ms])
@pytest.mark.parametrize("duration", [1e9, 1e308, "1e308", "1e305m"])
def test_huge_stored_duration_is_rejected_with_its_limit(parse: Any, duration: Any) -> None:
    with pytest.raises(ValueError, match="ttl must be at most 315360000 s, not "):
        parse(duration, what="ttl")


def test_huge_timeout_is_accepted() -> None:
    assert parse_timeout(1e308) == parse_duration(1e308, what="timeout") == 1e308


def test_parse_addresses_warns_once_about_port_without_host(caplog: pytest.LogCaptureFixture) -> None:
    parse_addresses("h1:7400,h2,10.0.0.1,127.1,7up,[::1]")
    assert not caplog.messages
    for _ in range(2):
        assert parse_addresses("h1:7400, 7491") == ("h1:7400", "7491:7400")
    (warning,) = caplog.messages
    assert warning.startswith("address_without_host ")
    assert "HOST:7491" in warning


def test_parse_addresses_keeps_order_and_drops_duplicates() -> None:
    assert parse_addresses("a:1, b:2,a:1,, c") == ("a:1", "b:2", "c:7400")
    assert parse_addresses(["a:1", "[::1]:5", "[::1]"]) == ("a:1", "[::1]:5", "[::1]:7400")


@pytest.mark.parametrize(
    "address", ["", " , ", "a:0", "a:65536", "a:b", ":7400", "a b:1", "[::1", "[::1]7", "http://a:1", "a:²"]
)
def test_parse_addresses_rejects_invalid_address(address: str) -> None:
    with pytest.raises(ValueError, match="address"):
        parse_addresses(address)


def test_address_name_and_item_lists_accept_iterators() -> None:
    assert parse_addresses(iter(["a:1", "b:2"])) == ("a:1", "b:2")
    assert list(check_names(iter("ab")).values()) == ["a", "b"]
    assert pack_items(iter([1, 2])) == [b"\x01", b"\x02"]


def test_reconnect_backoff_grows_to_cap_and_resets() -> None:
    backoff = Backoff(SystemRng())
    pauses = [backoff.next_s() for _ in range(60)]
    assert pauses[0] <= BACKOFF_INITIAL_S * 1.25
    assert all(BACKOFF_MAX_S * 0.75 <= pause <= BACKOFF_MAX_S * 1.25 for pause in pauses[-20:])
    assert sum(pauses[:10]) < 0.3  # ten rounds fit into one election
    backoff.reset()
    assert backoff.next_s() <= BACKOFF_INITIAL_S * 1.25


@pytest.mark.parametrize("ttl_s", [0.5, 1.0, 1.5, 3.0, 10.0, 60.0])
def test_silence_timeout_leaves_time_to_reconnect_before_session_expires(ttl_s: float) -> None:
    # Worst case: the replica stops right after a keep-alive response, and the next is due ttl/3 later.
    assert ttl_s / 3 + silence_timeout_s(ttl_s) * 1.25 < ttl_s


def test_compare_and_set_requires_exactly_one_valid_condition() -> None:
    assert pack_condition(UNSET, None) is None
    assert pack_condition(None, None) == b"\xc0"
    assert pack_condition(5, None) == b"\x05"
    assert pack_condition(NOT_GIVEN, 12) == 12
    assert pack_condition(NOT_GIVEN, 0) is None
    for expected, revision in ((NOT_GIVEN, None), (5, 12)):
        with pytest.raises(TypeError, match="either"):
            pack_condition(expected, revision)
    for bad in (-1, True, 1.0):
        with pytest.raises(ValueError, match="revision"):
            pack_condition(NOT_GIVEN, bad)  # type: ignore[arg-type]


def test_put_many_rejects_whole_batch_if_oversized_or_invalid() -> None:
    assert pack_items([1, "a"]) == [b"\x01", b"\xa1a"]
    with pytest.raises(ValueTooLarge, match=f"{BATCH_ITEMS_MAX:,} items, not {BATCH_ITEMS_MAX + 1:,}"):
        pack_items(range(BATCH_ITEMS_MAX + 1))
    with pytest.raises(ValueTooLarge, match=r"a put is limited to .* bytes"):
        pack_items([b"x" * 1_000_000] * 9)
    with pytest.raises(TypeError, match="object"):
        pack_items([1, object()])


@pytest.mark.parametrize("count", [9, 100, 3000, BATCH_ITEMS_MAX])
def test_largest_accepted_put_batch_fits_in_one_frame(count: int) -> None:
    """The largest accepted batch of equal-sized items fills a frame without exceeding it."""

    def fits(length: int) -> bool:
        try:
            pack_items([b"x" * length] * count)
        except ValueTooLarge:
            return False
        return True

    longest = bisect_left(range(1_000_000), True, key=lambda length: not fits(length)) - 1
    items = pack_items([b"x" * longest] * count)
    name = pack_name("n" * (NAME_BYTES_MAX - 3))
    frame = encode_frame([SEQUENCE_MAX, [SEQUENCE_MAX] * LISTED_MAX, Put(name, items)])
    assert FRAME_BYTES_MAX - 100_000 < len(frame) <= FRAME_BYTES_MAX


@pytest.mark.parametrize(
    ("make", "error"),
    [
        (lambda c: aio.Client("127.0.0.1:1", timeout=None, set_as_default=False), ValueError),
        (lambda c: check_client_name(5), TypeError),  # type: ignore[arg-type]
        (lambda c: aio.Queue("q", maxsize=True), TypeError),
        (lambda c: aio.Queue("q", client=c, deliveries_max=1, dead_letter="q"), ValueError),
        (lambda c: aio.Queue("q", client=c, deliveries_max=1.0), TypeError),  # type: ignore[arg-type]
        (lambda c: aio.Pub("t", c, retention_count=1.5), TypeError),  # type: ignore[arg-type]
        (lambda c: aio.Pub("t", c, retention_age=0), ValueError),
        (lambda c: aio.Sub("t", "end", c), ValueError),
        (lambda c: aio.Sub("t", True, c), TypeError),
        (lambda c: aio.Sub("t", client=c, prefetch=True), TypeError),
        (lambda c: aio.Semaphore(True, "s", c), TypeError),
        (lambda c: check_num_locks(True, 2), TypeError),
        (lambda c: aio.Variable("x", client="127.0.0.1:1"), TypeError),  # type: ignore[arg-type]
        (lambda c: aio.Variable(""), ValueError),
        (lambda c: aio.Variable(1.5), TypeError),  # type: ignore[arg-type]
        (lambda c: aio.Variable("x" * 600), ValueTooLarge),
        (lambda c: aio.Variable("x"), RuntimeError),
    ],
)
def test_client_api_rejects_invalid_arguments_before_connecting(
    make: Callable[[aio.Client], object], error: type[Exception], monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.delenv("RAFTCOORD_ADDRESS", raising=False)
    with pytest.raises(error):
        make(aio.Client("127.0.0.1:1", set_as_default=False))


def test_client_rejects_invalid_namespace() -> None:
    for api in (raftcoord, aio):
        for wrong, error in ((7, TypeError), ("", ValueError), ("x" * 600, ValueError)):
            with pytest.raises(error):
                api.Client("127.0.0.1:1", namespace=wrong, set_as_default=False)


def test_generated_object_names_are_unique() -> None:
    client = aio.Client("127.0.0.1:1", set_as_default=False)
    names = {aio.Lock(client=client).name for _ in range(100)}
    assert len(names) == 100


@pytest.mark.parametrize("count", [1, 7, BATCH_ITEMS_MAX])
def test_put_batch_byte_limit_is_exact(count: int) -> None:
    left = FRAME_BYTES_MAX - batches._ENVELOPE_BYTES - count * batches._ITEM_HEADER_BYTES
    small = [b""] * (count - 1)
    assert len(pack_items([*small, bytes(left)], bytes)) == count
    with pytest.raises(ValueTooLarge, match=r"a put is limited to .* bytes"):
        pack_items([*small, bytes(left + 1)], bytes)
