"""The CPU limit for a check whose coverage is being recorded."""

import asyncio

import pytest

from mutation import coverage_map


def test_cpu_limit_ends_an_event_loop_that_swallows_it_and_then_idles(monkeypatch):
    def spin():
        while True:
            pass

    async def wait_for_spin():
        asyncio.get_running_loop().call_soon(spin)
        await asyncio.sleep(20)

    monkeypatch.setattr(coverage_map, "_REPEAT_S", 0.5)
    with pytest.raises(coverage_map.RecordingTimeout), coverage_map._cpu_limit(0.1):
        asyncio.run(wait_for_spin())
