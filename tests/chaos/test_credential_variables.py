"""A run reads no credential files of a real cluster: that would need a real thread, and make runs differ."""

import pytest

from raftcoord import Client, Variable

pytestmark = [pytest.mark.slow, pytest.mark.raftcoord_seeds(0)]


def test_client_ignores_token_and_certificate_files(raftcoord_chaos, monkeypatch):
    def count():
        with Client(client_cert="absent.pem"):
            Variable("count").add()

    monkeypatch.setenv("RAFTCOORD_TOKEN_FILE", "absent")
    raftcoord_chaos.run(count, kinds=())
    assert Variable("count").get() == 1
