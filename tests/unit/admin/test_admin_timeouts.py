"""`Admin` searches for a leader for as long as its caller asks."""

from types import SimpleNamespace

import pytest

from raftcoord import Admin, NotConnected
from raftcoord.admin import discovery
from raftcoord.admin.observer import ObserveError


@pytest.mark.parametrize("method", [Admin.upgrade, Admin.tokens, Admin.verify])
@pytest.mark.parametrize("options", [{}, {"timeout": 2}, {"timeout": 40}, {"timeout": 300.0}])
def test_leader_search_lasts_until_timeout(monkeypatch, method, options):
    sleeps = []
    monkeypatch.setattr(
        discovery, "time", SimpleNamespace(monotonic=lambda: sum(sleeps), sleep=sleeps.append)
    )
    monkeypatch.setattr(discovery.Discovery, "statuses", lambda *_: {"r1.test:1": ObserveError("refused")})
    expected_s = options.get("timeout", 10)
    with pytest.raises(NotConnected, match=f"no leader within {expected_s:g} s"):
        method(Admin("r1.test:1"), **options)
    assert sum(sleeps) == pytest.approx(expected_s, abs=0.2)
