"""The slow-call log."""

from pathlib import Path

import pytest

from raftcoord import CallTimeout, aio
from tests.support.server_harness import serving


@pytest.mark.parametrize(("threshold", "count"), [("10ms", 1), ("1h", 0), (None, 0)])
async def test_slow_call_is_logged_with_operation_and_object(
    tmp_path: Path, caplog: pytest.LogCaptureFixture, threshold: str | None, count: int
) -> None:
    async with (
        serving(tmp_path) as server,
        aio.Client(server.config.listen, slow_call=threshold, set_as_default=False) as client,
    ):
        with pytest.raises(CallTimeout):
            await aio.Queue("jobs", client=client).get(timeout=0.05)
    lines = [line for line in caplog.messages if line.startswith("slow_call operation=queue_")]
    assert len(lines) == count
    assert all("name='jobs' took_s=" in line and "waits for a leader" in line for line in lines)
