"""Idle lock holders beside four writers of 1 MB, on replicas 80 ms apart whose links slow down and recover.

The settings are the defaults, because connect timeouts do not scale with the TTL. `make slow-link` runs this
for five minutes.
"""

import contextlib
import os
import queue
import socket
import subprocess
import sys
import threading
import time
from concurrent.futures import ThreadPoolExecutor

import pytest

from jepsen_tests.releases import PREVIOUS, is_in_git_history, unpack
from raftcoord import Client, Variable
from raftcoord.protocol.addresses import parse_address
from tests.support.gateway_process import GatewayProcess
from tests.support.loopback import free_addresses

FAST_S, SLOW_S = (30, 240) if os.environ.get("RAFTCOORD_TEST_FULL_SIZE") else (1, 22)
ONE_WAY_S = 0.04
WRITERS, VALUE = 4, bytes(1_000_000)
WRITE_WAIT_S = 2.6
TTL_S = 10

HOLDERS = """
import sys, raftcoord
clients = [raftcoord.Client(sys.argv[1], set_as_default=False) for _ in range(4)]
locks = [raftcoord.Lock(client=client) for client in clients]
print(all([lock.acquire() for lock in locks]), raftcoord.__version__, flush=True)
sys.stdin.read()
for lock in locks:
    lock.release()  # raises if the lock was lost
"""

pytestmark = [
    pytest.mark.slow,
    pytest.mark.skipif(not is_in_git_history(PREVIOUS), reason="needs a git checkout"),
]


class Links:
    """Relays for peer ports. Each direction of each connection has a delay, and `bytes_per_s`."""

    bytes_per_s = 100e6

    def __init__(self, stack: contextlib.ExitStack) -> None:
        self._stack = stack

    def relay(self, target: str) -> str:
        listener = self._stack.enter_context(socket.create_server(("127.0.0.1", 0)))
        self._stack.callback(self._wake, listener.getsockname())
        self._start(self._accept, listener, parse_address(target))
        return f"127.0.0.1:{listener.getsockname()[1]}"

    def _wake(self, address) -> None:
        socket.create_connection(address).close()

    def _start(self, function, *arguments) -> None:
        def run():
            with contextlib.suppress(OSError):
                function(*arguments)

        threading.Thread(target=run, daemon=True).start()

    def _accept(self, listener, target) -> None:
        while True:
            self._start(self._connect, listener.accept()[0], target)

    def _connect(self, near, target) -> None:
        with near, socket.create_connection(target) as far, ThreadPoolExecutor(4) as pool:
            for source, sink in (near, far), (far, near):
                sink.setsockopt(socket.IPPROTO_TCP, socket.TCP_NODELAY, 1)
                pool.submit(self._read, source, pieces := queue.SimpleQueue())
                pool.submit(self._write, sink, pieces)

    def _read(self, source, pieces) -> None:
        free_at = 0.0
        with contextlib.suppress(OSError):
            while data := source.recv(32_768):
                free_at = max(free_at, time.monotonic()) + len(data) / self.bytes_per_s
                pieces.put((free_at + ONE_WAY_S, data))
        pieces.put(None)

    def _write(self, sink, pieces) -> None:
        for due, data in iter(pieces.get, None):
            time.sleep(max(0, due - time.monotonic()))
            sink.sendall(data)
        sink.shutdown(socket.SHUT_RDWR)


def start(stack, *command, **options) -> subprocess.Popen:
    process = stack.enter_context(subprocess.Popen([sys.executable, *command], text=True, **options))
    stack.callback(process.kill)
    return process


def start_cluster(stack, links, directory) -> str:
    names, listens, targets = ("r1", "r2", "r3"), free_addresses(3), free_addresses(3)
    peers = [f"--peer={name}={links.relay(target)}" for name, target in zip(names, targets, strict=True)]
    for name, listen, target in zip(names, listens, targets, strict=True):
        flags = f"--name={name}", f"--data-dir={directory / name}", f"--listen={listen}", "--ops-listen="
        quiet = {"stdout": subprocess.DEVNULL, "stderr": subprocess.DEVNULL}
        start(
            stack,
            "-m",
            "raftcoord",
            "serve",
            *flags,
            f"--peer-listen={target}",
            "--bootstrap=auto",
            *peers,
            **quiet,
        )
    return ",".join(listens)


def write(address, done) -> list[float]:
    took_s = []
    with Client(address, set_as_default=False) as client:
        while not done.wait(0.05):
            began = time.monotonic()
            Variable(client=client, name=f"model/{threading.get_ident()}").set(VALUE)
            took_s.append(time.monotonic() - began)
    return took_s


def renew(gateway, lease, renewed_at, done) -> None:
    """Hold a lock as the Go and TypeScript clients do, which count the TTL from each request."""
    while not done.wait(renewed_at + TTL_S / 3 - time.monotonic()):
        sent_at = time.monotonic()
        gateway.ok("lease/renew", {"lease": lease})
        assert time.monotonic() < renewed_at + TTL_S
        renewed_at = sent_at


def test_idle_holders_keep_their_locks_while_writes_wait_for_seconds(tmp_path):
    with contextlib.ExitStack() as stack:
        links, done = Links(stack), threading.Event()
        address = start_cluster(stack, links, tmp_path)
        pipes = {"stdin": subprocess.PIPE, "stdout": subprocess.PIPE}
        old_code = unpack(PREVIOUS, tmp_path)
        holders = [start(stack, "-c", HOLDERS, address, cwd=code, **pipes) for code in (tmp_path, old_code)]
        assert holders[0].stdout.readline().startswith("True")
        assert holders[1].stdout.readline() == f"True {PREVIOUS}\n"
        gateway, renewals = stack.enter_context(GatewayProcess(address)), []
        pool = stack.enter_context(ThreadPoolExecutor(WRITERS + 4))
        stack.callback(done.set)
        for name in "abcd":
            sent_at = time.monotonic()
            lease = gateway.ok("lock/acquire", {"name": name, "ttl_ms": 1000 * TTL_S})["lease"]
            renewals.append(pool.submit(renew, gateway, lease, sent_at, done))
        writers = [pool.submit(write, address, done) for _ in range(WRITERS)]
        for bytes_per_s, seconds in (
            (8e6, FAST_S),
            (WRITERS * len(VALUE) / WRITE_WAIT_S, SLOW_S),
            (8e6, FAST_S),
        ):
            links.bytes_per_s = bytes_per_s
            time.sleep(seconds)
        done.set()
        slow_s = sorted(took_s for writer in writers for took_s in writer.result() if took_s > 2)
        print(f"{len(slow_s)} writes took over 2 s: {slow_s[len(slow_s) // 2 :: len(slow_s) // 2 - 1]}")
        assert len(slow_s) > WRITERS
        for holder in holders:
            holder.stdin.close()
        assert [holder.wait(60) for holder in holders] == [0, 0]
        assert [renewal.exception() for renewal in renewals] == [None] * 4
