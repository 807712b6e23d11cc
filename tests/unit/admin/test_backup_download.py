"""The window of a backup's download, on a modelled link in virtual time."""

import random
from types import SimpleNamespace

import pytest

from raftcoord.admin import backup
from raftcoord.admin.observer import ObserveError, RequestRefused
from raftcoord.protocol.errors import Code

CHUNK_BYTES = 1000
SNAPSHOT = random.Random(1).randbytes(80 * CHUNK_BYTES + 1)
ROUND_TRIP_S = 0.2


class Link:
    """A replica behind a link on which one chunk takes `chunk_s`, and waits for those before it."""

    address = "replica"

    def __init__(self, chunk_s: float, in_flight_max: int = 16, data: bytes = SNAPSHOT) -> None:
        self.chunk_s, self.in_flight_max, self.data = chunk_s, in_flight_max, data
        self.now = self.free_at = 0.0
        self.count = self.most_in_flight = 0
        self.responses: dict[int, tuple[float, bytes | None]] = {}

    def send(self, operation: str, key: bytes, offset: int, *, timeout_s: float) -> int:
        is_busy = len(self.responses) >= self.in_flight_max
        chunk = None if is_busy else self.data[offset : offset + CHUNK_BYTES]
        self.free_at = (
            max(self.free_at, self.now + ROUND_TRIP_S) + self.chunk_s * len(chunk or b"") / CHUNK_BYTES
        )
        self.count += 1
        self.responses[self.count] = self.free_at, chunk
        self.most_in_flight = max(self.most_in_flight, len(self.responses))
        return self.count

    def receive(self, request_id: int, timeout_s: float) -> bytes:
        self.now, chunk = self.responses.pop(request_id)
        if chunk is None:
            raise RequestRefused(Code.BUSY, "too many admin requests")
        return chunk


@pytest.fixture
def download(monkeypatch: pytest.MonkeyPatch):
    def run(link: Link) -> bytes:
        monkeypatch.setattr(backup, "time", SimpleNamespace(monotonic=lambda: link.now))
        return b"".join(backup._Download(link, b"key", len(SNAPSHOT)).chunks())

    return run


def test_long_link_carries_a_window_of_chunks_per_round_trip(download) -> None:
    assert download(link := Link(chunk_s=0.002)) == SNAPSHOT
    assert link.most_in_flight == backup.WINDOW_CHUNKS
    assert link.now < 12 * ROUND_TRIP_S


def test_thin_link_has_one_chunk_in_flight(download) -> None:
    assert download(link := Link(chunk_s=1.1 * ROUND_TRIP_S)) == SNAPSHOT
    assert link.most_in_flight == 1


def test_window_stops_growing_once_the_link_is_full(download) -> None:
    assert download(link := Link(chunk_s=0.4 * ROUND_TRIP_S)) == SNAPSHOT
    assert link.most_in_flight == 3


def test_window_closes_when_the_link_becomes_thin(download) -> None:
    class Fading(Link):
        def receive(self, request_id: int, timeout_s: float) -> bytes:
            if request_id == 30:
                self.chunk_s = 2 * ROUND_TRIP_S
            if request_id == 60:
                self.most_in_flight = 0
            return super().receive(request_id, timeout_s)

    assert download(link := Fading(chunk_s=0.002)) == SNAPSHOT
    assert link.most_in_flight == 1


@pytest.mark.parametrize("in_flight_max", [1, 3])
def test_download_continues_without_a_window_if_the_replica_refuses_it(download, in_flight_max: int) -> None:
    assert download(link := Link(0.002, in_flight_max)) == SNAPSHOT
    assert link.count < 100


def test_refusal_of_a_single_request_ends_the_attempt(download) -> None:
    class Filling(Link):
        def receive(self, request_id: int, timeout_s: float) -> bytes:
            self.in_flight_max = 0
            assert request_id < 10
            return super().receive(request_id, timeout_s)

    with pytest.raises(RequestRefused):
        download(Filling(0.002))


@pytest.mark.parametrize("size_bytes", [0, 10, 20 * CHUNK_BYTES, 20 * CHUNK_BYTES + 10])
def test_short_snapshot_ends_the_attempt(download, size_bytes: int) -> None:
    with pytest.raises(ObserveError, match="truncated"):
        download(Link(0.002, data=SNAPSHOT[:size_bytes]))
