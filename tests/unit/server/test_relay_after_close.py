"""A relayed write that is still waiting when its connection closes is never proposed."""

import msgspec
import pytest

from raftcoord.objects.variable import operations as variable
from raftcoord.protocol.errors import Code
from raftcoord.protocol.frames import encode_frame
from raftcoord.protocol.sessions import InSession
from tests.support.autojump_loop import let_pass
from tests.support.server_harness import NAME, VALUE, RawClient, serving

NO_REQUEST = encode_frame("no request")  # the replica closes the connection


@pytest.mark.parametrize(("then", "code"), [(b"", Code.OK), (NO_REQUEST, Code.UNSET)], ids=["open", "closed"])
async def test_write_that_waits_for_its_new_session_needs_an_open_connection(tmp_path, then, code):
    async with serving(tmp_path) as server:
        reader = await RawClient.with_session(server, nonce=b"r" * 16)
        gateway = await RawClient.with_session(server)
        write = msgspec.msgpack.encode([1, 0, variable.Set(NAME, VALUE)])
        gateway.send_bytes(encode_frame([1, 0, InSession(0, b"1" * 16, write)]) + then)
        await let_pass(1)
        assert server.status()["sessions"] == 3
        assert (await reader.ask([1, 0, variable.Get(NAME, wait=False)]))[1] == code
