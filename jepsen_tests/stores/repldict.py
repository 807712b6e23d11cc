"""Adapter for stock PySyncObj's `ReplDict`, used as documented. Reads are local, so runs must be INVALID.

`python -m jepsen_tests.stores.repldict LISTEN DIRECTORY OWN_PEER OTHER_PEER…` runs one replica, which serves
one JSON line per connection.
"""

import json
import socket
import socketserver
import sys
from collections.abc import Mapping
from pathlib import Path
from typing import Any, Final

from jepsen_tests.clients.worker import Refused
from jepsen_tests.settings import CALL_TIMEOUT_S
from raftcoord.protocol.errors import NotConnected, OutcomeUnknown


class _Variable:
    """A `ReplDict` key, always accessed through the same replica."""

    def __init__(self, address: str, key: str) -> None:
        self._address, self._key = address, key

    def get(self, timeout: float = 0) -> Any:
        value = _request(self._address, ["get", self._key], CALL_TIMEOUT_S)
        if value is None:
            raise Refused("the key is unset")
        return value

    def set(self, value: Any) -> None:
        if not _request(self._address, ["set", self._key, value], CALL_TIMEOUT_S):
            raise OutcomeUnknown("the write did not complete in time")


class ReplDictStore:
    """The `Store` for `ReplDict`, which supports only reads and writes."""

    missing: Final = frozenset({"cas", "add"})

    def command(self, name: str, listen: str, peers: Mapping[str, str], directory: Path) -> list[str]:
        others = [address for peer, address in peers.items() if peer != name]
        return [sys.executable, "-m", __spec__.name, listen, str(directory), peers[name], *others]

    def observe(self, address: str, timeout_s: float) -> dict[str, Any]:
        status: dict[str, Any] = _request(address, ["status"], timeout_s)
        return status

    def variable(self, addresses: list[str], key: str) -> _Variable:
        return _Variable(addresses[0], key)


def _request(address: str, request: list[Any], timeout_s: float) -> Any:
    host, _, port = address.rpartition(":")
    try:
        connection = socket.create_connection((host, int(port)), timeout_s)
    except OSError as error:
        raise NotConnected(str(error)) from None
    with connection:
        try:
            connection.sendall(json.dumps(request).encode() + b"\n")
            return json.loads(connection.makefile().readline())
        except (OSError, ValueError) as error:
            raise OutcomeUnknown(str(error)) from None


def _serve(listen: str, directory: str, own: str, *others: str) -> None:
    from pysyncobj import SyncObj, SyncObjConf, SyncObjException
    from pysyncobj.batteries import ReplDict

    Path(directory).mkdir(exist_ok=True)
    table = ReplDict()
    conf = SyncObjConf(journalFile=f"{directory}/journal", fullDumpFile=f"{directory}/dump")
    replica = SyncObj(own, list(others), consumers=[table], conf=conf)

    def respond(kind: str, *arguments: Any) -> Any:
        if kind == "get":
            return table.get(arguments[0])
        if kind == "set":
            try:
                table.set(*arguments, sync=True, timeout=CALL_TIMEOUT_S - 1)
            except SyncObjException:
                return False
            return True
        status = replica.getStatus()
        leader = status["leader"] and str(status["leader"])
        return {
            "role": "leader" if leader == own else "follower",
            "ready": bool(status["has_quorum"]),
            "leader": leader,
            "term": status["raft_term"],
            "last_index": status["last_applied"],
            "applied_index": status["last_applied"],
            "sessions": 0,
        }

    class Handler(socketserver.StreamRequestHandler):
        def handle(self) -> None:
            self.wfile.write(json.dumps(respond(*json.loads(self.rfile.readline()))).encode() + b"\n")

    class Server(socketserver.ThreadingTCPServer):
        allow_reuse_address = True
        daemon_threads = True

    host, _, port = listen.rpartition(":")
    Server((host, int(port)), Handler).serve_forever()


STORE: Final = ReplDictStore()

if __name__ == "__main__":
    _serve(*sys.argv[1:])
