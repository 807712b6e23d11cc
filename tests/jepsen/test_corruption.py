"""Each log corruption destroys data that is old enough for the guarantees to cover its loss."""

import contextlib
from itertools import chain
from pathlib import Path
from random import Random

import pytest

from jepsen_tests.hosts import corruption
from jepsen_tests.hosts.corruption import LOG_CORRUPTIONS, Corruption, Target, log_end, read_segments
from raftcoord.runtime import RealDisk
from raftcoord.storage.errors import DurableMark
from raftcoord.storage.journal.batch_format import SECTOR_BYTES, STAMPED
from raftcoord.storage.journal.segment import HEADER_BYTES, create_segment

pytestmark = pytest.mark.slow

FLIPS = (corruption.flip_any_write, corruption.flip_last_write)  # detectable at any age


def write_log(data: Path, seed: int) -> tuple[Target, dict[str, bytes]]:
    """Write three segments and a blank one. Return the target, and the segments when the aged part ended."""
    rng, states = Random(seed), []
    (data / "journal").mkdir(parents=True)
    for number in range(1, 5):
        segment = create_segment(
            disk=RealDisk(),
            directory=str(data / "journal"),
            number=number,
            size_bytes=4 * HEADER_BYTES,
            salt=b"",
            format_=STAMPED,
        )
        with contextlib.closing(segment):
            for _ in range(4 * (number < 4)):
                segment.append(b"x" * rng.randrange(1, 2000), len(states) + 1, DurableMark(1, 1, 1))
                states.append(dict(read_segments(data)))
    earlier, aged = (states[index] for index in sorted(rng.sample(range(len(states)), 2)))
    return Target(data, earlier, log_end(aged), rng), aged


@pytest.mark.parametrize("corrupt", [*chain(*LOG_CORRUPTIONS.values())], ids=lambda each: each.__name__)
def test_jepsen_corruption_fault_alters_old_log_data(tmp_path: Path, corrupt: Corruption) -> None:
    for seed in range(10):
        target, aged = write_log(tmp_path / str(seed), seed)
        intact = read_segments(target.data) if corrupt in FLIPS else aged
        text = corrupt(target)
        now = read_segments(target.data)
        assert not all(now.get(name, b"").startswith(data.rstrip(b"\0")) for name, data in intact.items()), (
            text
        )


def test_jepsen_lost_tail_fault_can_target_every_old_sector(tmp_path: Path) -> None:
    target, aged = write_log(tmp_path, 1)
    written_bytes = [len(data.rstrip(b"\0")) - HEADER_BYTES for data in aged.values()]
    assert len(target.aged_sectors()) == sum(-(-size // SECTOR_BYTES) for size in written_bytes)
