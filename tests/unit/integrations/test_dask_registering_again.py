"""What a Dask client sends to a restarted scheduler."""

import pytest

from raftcoord.dask import RaftcoordPlugin, plugin
from raftcoord.dask.scopes import Scope


@pytest.mark.parametrize(("address", "token"), [("127.0.0.1:1", "own"), ("127.0.0.1:2", None)])
async def test_token_is_sent_only_for_its_own_cluster(address, token, monkeypatch):
    """Another client may have pointed the old scheduler at another cluster."""

    async def register(client, sent, name, idempotent, may_undo):
        registered.append((sent.addresses, sent._token))

    registered, original = [], object.__new__(RaftcoordPlugin)  # its constructor changes the process
    original.addresses, original._token = ("127.0.0.1:1",), "own"
    monkeypatch.setattr(plugin, "register", register)
    await plugin._register_again(None, original, "raftcoord", Scope("old", (address,), "job", True))
    assert registered == [((address,), token)]
