"""The bounds of every argument are inclusive and enforced at both ends."""

import contextlib
from collections.abc import Callable
from typing import Any, NamedTuple

import pytest

from raftcoord import aio
from raftcoord.client.addresses import ADDRESSES_MAX, parse_addresses
from raftcoord.client.timeouts import parse_duration_ms
from raftcoord.objects.latch.operations import COUNT_MAX
from raftcoord.objects.lock.handle import check_num_locks
from raftcoord.objects.lock.operations import NAMES_MAX
from raftcoord.objects.queue.handles.handle import item_count
from raftcoord.objects.queue.options import DELIVERIES_MAX, MAXSIZE_MAX
from raftcoord.objects.topic.operations import BYTES_MAX, MESSAGES_MAX
from raftcoord.protocol.operation import BATCH_ITEMS_MAX, HOLDERS_MAX, SEQUENCE_MAX, TTL_MS_MAX
from raftcoord.protocol.sessions import CLIENT_NAME_BYTES_MAX, SESSION_TTL_MS_MAX, SESSION_TTL_MS_MIN
from raftcoord.server.config import settings
from raftcoord.storage.journal.journal import Journal, JournalFailed
from raftcoord.storage.journal.segment import SALT_BYTES, SEGMENT_BYTES_MAX, SEGMENT_BYTES_MIN
from raftcoord.testing.world.faulty_disk import FaultyDisk


class Argument(NamedTuple):
    """An argument with a bounded value or length.

    `use` passes a value or length, and raises if it is rejected. `lowest` is None if no value can be below
    the lower bound.
    """

    use: Callable[[int], object]
    lowest: int | None
    highest: int
    error: type[Exception] = ValueError


def client(**options: Any) -> aio.Client:
    return aio.Client("127.0.0.1:1", set_as_default=False, **options)


def replica(**changes: Any) -> settings.ServerConfig:
    return settings.validate_config(settings.ServerConfig(**{"name": "a", "data_dir": "/data", **changes}))


def members(count: int) -> dict[str, str]:
    return {chr(ord("a") + number): f"10.0.0.{number}:1" for number in range(count)}


def journal(segment_bytes: int = SEGMENT_BYTES_MIN, salt: bytes = b"") -> None:
    disk = FaultyDisk()
    disk.make_directory("/data")
    disk.capacity_bytes = 0  # the size is rejected before anything is written
    with contextlib.suppress(JournalFailed):
        Journal.open(
            disk=disk, directory="/data", segment_bytes=segment_bytes, snapshot=None, salt=salt
        ).close()


ARGUMENTS: dict[str, Argument] = {
    "session_ttl": Argument(lambda ms: client(session_ttl=ms / 1000), SESSION_TTL_MS_MIN, SESSION_TTL_MS_MAX),
    "client name": Argument(lambda length: client(name="x" * length), None, CLIENT_NAME_BYTES_MAX),
    "addresses": Argument(
        lambda count: parse_addresses([f"h:{port}" for port in range(1, count + 1)]), 1, ADDRESSES_MAX
    ),
    "ttl": Argument(lambda ms: parse_duration_ms(ms / 1000, what="ttl"), 1, TTL_MS_MAX),
    "parties": Argument(lambda count: aio.Barrier(count, "n", client()), 1, HOLDERS_MAX),
    "max_leases": Argument(lambda count: aio.Semaphore(count, "n", client()), 1, HOLDERS_MAX),
    "count of a latch": Argument(lambda count: aio.Latch(count, "n", client()), 1, COUNT_MAX),
    "maxsize": Argument(lambda size: aio.Queue("n", size, client()), 0, MAXSIZE_MAX),
    "deliveries_max": Argument(
        lambda count: aio.Queue("n", client=client(), deliveries_max=count, dead_letter=False),
        0,
        DELIVERIES_MAX,
    ),
    "batch": Argument(item_count, 1, BATCH_ITEMS_MAX),
    "names of a multilock": Argument(
        lambda count: aio.MultiLock(map(str, range(count)), client()), 1, NAMES_MAX
    ),
    "num_locks": Argument(lambda count: check_num_locks(count, 3), 1, 3),
    "retention_count": Argument(lambda n: aio.Pub("n", client(), retention_count=n), 1, MESSAGES_MAX),
    "retention_bytes": Argument(lambda n: aio.Pub("n", client(), retention_bytes=n), 1, BYTES_MAX),
    "from_offset": Argument(lambda offset: aio.Sub("n", offset, client()), 0, SEQUENCE_MAX),
    "prefetch": Argument(lambda n: aio.Sub("n", client=client(), prefetch=n), 1, BATCH_ITEMS_MAX),
    "segment_bytes": Argument(journal, SEGMENT_BYTES_MIN, SEGMENT_BYTES_MAX),
    "salt": Argument(lambda length: journal(salt=bytes(length)), None, SALT_BYTES),
    "name of a replica": Argument(
        lambda length: replica(name="a" * length), 1, settings.NAME_LENGTH_MAX, settings.ConfigError
    ),
    "members": Argument(
        lambda count: replica(peers=members(count)), None, settings.MEMBERS_MAX, settings.ConfigError
    ),
    "session_ttl_ms_default": Argument(
        lambda ms: replica(
            limits=settings.Limits(
                session_ttl_ms_min=1000, session_ttl_ms_default=ms, session_ttl_ms_max=2000
            )
        ),
        1000,
        2000,
        settings.ConfigError,
    ),
    "heartbeat_ms, with an election_timeout_ms of 400": Argument(
        lambda ms: replica(heartbeat_ms=ms),
        None,
        400 // settings.ELECTION_HEARTBEATS_MIN,
        settings.ConfigError,
    ),
}


@pytest.mark.parametrize("name", ARGUMENTS)
def test_argument_bounds_are_inclusive_and_enforced(name: str) -> None:
    argument = ARGUMENTS[name]
    argument.use(argument.highest)
    with pytest.raises(argument.error):
        argument.use(argument.highest + 1)
    if argument.lowest is not None:
        argument.use(argument.lowest)
        with pytest.raises(argument.error):
            argument.use(argument.lowest - 1)
