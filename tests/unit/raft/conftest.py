"""Fixtures for the tests of consensus."""

import pytest

from raftcoord.raft.elections import Elections


@pytest.fixture
def consecutive_terms(monkeypatch: pytest.MonkeyPatch) -> None:
    """Elect leaders as releases before 0.12.0 do, without skipping terms."""
    monkeypatch.setattr(Elections, "_terms_to_skip", property(lambda _: 0, lambda *_: None), raising=False)
