"""Adapter for etcd through its JSON gateway. Its runs are expected to be VALID."""

import base64
import http.client
import json
from collections.abc import Mapping
from pathlib import Path
from typing import Any, Final

from jepsen_tests.clients.worker import Refused
from jepsen_tests.settings import CALL_TIMEOUT_S
from raftcoord import UNSET
from raftcoord.protocol.errors import NotConnected, OutcomeUnknown


class _Variable:
    """An etcd key, accessed through the first reachable replica."""

    def __init__(self, addresses: list[str], key: str) -> None:
        self._addresses, self._key = addresses, _text(key)

    def get(self, timeout: float = 0) -> Any:
        found = self._post("kv/range", {"key": self._key}).get("kvs")
        if not found:
            raise Refused("the key is unset")
        return json.loads(base64.b64decode(found[0]["value"]))

    def set(self, value: Any) -> None:
        self._post("kv/put", {"key": self._key, "value": _text(json.dumps(value))})

    def compare_and_set(self, expected: Any, value: Any) -> bool:
        condition = {"key": self._key, "result": "EQUAL"}
        if expected is UNSET:
            condition |= {"target": "VERSION", "version": "0"}
        else:
            condition |= {"target": "VALUE", "value": _text(json.dumps(expected))}
        put = {"requestPut": {"key": self._key, "value": _text(json.dumps(value))}}
        body = self._post("kv/txn", {"compare": [condition], "success": [put]})
        return bool(body.get("succeeded"))

    def _post(self, path: str, request: dict[str, Any]) -> dict[str, Any]:
        for address in self._addresses:
            try:
                return _post(address, path, request, CALL_TIMEOUT_S)
            except NotConnected:
                continue
        raise NotConnected("no replica is reachable")


class EtcdStore:
    """The `Store` for etcd. Members have the same names as the replicas."""

    missing: Final = frozenset({"add"})

    def command(self, name: str, listen: str, peers: Mapping[str, str], directory: Path) -> list[str]:
        members = ",".join(f"{peer}=http://{address}" for peer, address in peers.items())
        options = {
            "name": name,
            "data-dir": str(directory),
            "listen-client-urls": f"http://{listen}",
            "advertise-client-urls": f"http://{listen}",
            "listen-peer-urls": f"http://{peers[name]}",
            "initial-advertise-peer-urls": f"http://{peers[name]}",
            "initial-cluster": members,
        }
        return ["etcd", *(f"--{option}={value}" for option, value in options.items())]

    def observe(self, address: str, timeout_s: float) -> dict[str, Any]:
        status = _post(address, "maintenance/status", {}, timeout_s)
        leader = status.get("leader", "0")
        return {
            "role": "leader" if leader == status["header"]["member_id"] else "follower",
            "ready": True,
            "leader": leader,
            "term": int(status["raftTerm"]),
            "last_index": int(status["raftIndex"]),
            "applied_index": int(status["raftAppliedIndex"]),
            "sessions": 0,
        }

    def variable(self, addresses: list[str], key: str) -> _Variable:
        return _Variable(addresses, key)


def _text(value: str) -> str:
    return base64.b64encode(value.encode()).decode()


def _post(address: str, path: str, request: dict[str, Any], timeout_s: float) -> dict[str, Any]:
    connection = http.client.HTTPConnection(address, timeout=timeout_s)
    try:
        connection.connect()
    except OSError as error:
        raise NotConnected(str(error)) from None
    try:
        connection.request("POST", f"/v3/{path}", json.dumps(request))
        response = connection.getresponse()
        body: dict[str, Any] = json.loads(response.read())
    except (OSError, http.client.HTTPException, ValueError) as error:
        raise OutcomeUnknown(str(error)) from None
    finally:
        connection.close()
    if response.status != http.HTTPStatus.OK:
        raise OutcomeUnknown(f"{response.status}: {body}")
    return body


STORE: Final = EtcdStore()
