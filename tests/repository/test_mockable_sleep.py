"""Code that runs in an application's process sleeps with `asyncio.tasks.sleep`.

Applications' tests mock `asyncio.sleep`. The mock never yields, so a retry loop that called it would spin.
"""

import re
from pathlib import Path

import pytest

PACKAGE = Path(__file__).resolve().parents[2] / "raftcoord"
IN_APPLICATION = ("brokers", "celery", "client", "dask", "dramatiq", "objects", "runtime", "sync")
MOCKABLE = re.compile(r"(?<!`)\basyncio\.sleep\b|from asyncio import .*\bsleep\b")


@pytest.mark.parametrize("package", IN_APPLICATION)
def test_client_code_does_not_use_asyncio_sleep(package: str) -> None:
    files = list((PACKAGE / package).rglob("*.py"))
    assert files
    assert [file for file in files if MOCKABLE.search(file.read_text("utf-8"))] == []


def test_search_finds_mockable_sleep() -> None:
    assert MOCKABLE.search("await asyncio.sleep(0)")
    assert MOCKABLE.search("from asyncio import Lock, sleep")
    assert not MOCKABLE.search("await asyncio.tasks.sleep(0)  # not `asyncio.sleep`")
