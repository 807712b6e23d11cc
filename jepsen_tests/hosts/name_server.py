"""A caching DNS server for the hosts of a run, like a Kubernetes cluster's DNS with a headless Service.

Each host has a name, and `SERVICE` resolves to all of them. Processes reach the server through the C library,
because the run's mount namespace gets its own `/etc/resolv.conf`.

Invariants:
  1. A response is repeated for `cache_s` after the lookup that cached it, even if the address has changed.
  2. A host's old address stays cached for all of `cache_s` after a move, which is the worst case.
"""

import socket
import struct
import subprocess
import threading
import time
from collections.abc import Callable
from pathlib import Path
from typing import Final

SERVICE: Final = "raftcoord.test"
_PORT: Final = 53
_HEADER_BYTES: Final = 12
_QUERY_BYTES_MAX: Final = 512
_TYPE_A: Final = 1
_CLASS_IN: Final = 1
_NO_ERROR: Final = 0x8580  # the flags of an authoritative response
_NO_SUCH_NAME: Final = 0x8583
_QUESTION_NAME: Final = 0xC000 | _HEADER_BYTES  # a compression pointer (RFC 1035, section 4.1.4)


def dns_name(host: str) -> str:
    """Return a host's fully qualified name."""
    return f"{host}.{SERVICE}"


class NameServer:
    """The records and their cache. Thread-safe."""

    def __init__(self, cache_s: float, now: Callable[[], float] = time.monotonic) -> None:
        self._cache_s, self._now = cache_s, now
        self._lock = threading.Lock()
        self._records: dict[str, str] = {}
        self._cache: dict[str, tuple[float, list[str]]] = {}  # the expiry time and the addresses, by name

    def publish(self, host: str, address: str) -> None:
        """Set a host's address."""
        name = dns_name(host)
        with self._lock:
            if name in self._records:  # invariant 2
                self._cache[name] = self._now() + self._cache_s, [self._records[name]]
            self._records[name] = address

    def look_up(self, name: str) -> list[str]:
        """Return a name's addresses, which may be outdated, or an empty list for an unknown name."""
        with self._lock:
            if name not in self._cache or self._cache[name][0] <= self._now():
                addresses = [address for each, address in self._records.items() if name in (each, SERVICE)]
                self._cache[name] = self._now() + self._cache_s, addresses
            return self._cache[name][1]

    def install(self, address: str, scratch: Path) -> None:
        """Serve at `address` until this process exits, as the only resolver of its mount namespace.

        Call this only after `enter_namespaces` has returned True.
        """
        server = socket.socket(type=socket.SOCK_DGRAM)
        server.bind((address, _PORT))
        threading.Thread(target=self._serve, args=(server,), name="name-server", daemon=True).start()
        # Without its own nsswitch.conf, the run might ask the machine's systemd-resolved.
        files = {"resolv.conf": f"nameserver {address}\n", "nsswitch.conf": "hosts: files dns\n"}
        for name, text in files.items():
            (scratch / name).write_text(text, encoding="utf-8")
            subprocess.run(["mount", "--bind", scratch / name, f"/etc/{name}"], check=True)

    def _serve(self, server: socket.socket) -> None:
        while True:
            query, sender = server.recvfrom(_QUERY_BYTES_MAX)
            server.sendto(self._respond(query), sender)

    def _respond(self, query: bytes) -> bytes:
        labels, at = [], _HEADER_BYTES
        while length := query[at]:
            labels.append(query[at + 1 : at + 1 + length].decode())
            at += 1 + length
        (kind,) = struct.unpack_from(">H", query, at + 1)
        question = query[_HEADER_BYTES : at + 5]
        addresses = self.look_up(".".join(labels))
        record = struct.pack(">HHHIH", _QUESTION_NAME, _TYPE_A, _CLASS_IN, int(self._cache_s), 4)
        answers = [record + socket.inet_aton(address) for address in addresses if kind == _TYPE_A]
        header = struct.pack(">5H", _NO_ERROR if addresses else _NO_SUCH_NAME, 1, len(answers), 0, 0)
        return b"".join([query[:2], header, question, *answers])
