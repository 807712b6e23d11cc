"""The relay that adds network latency to benchmarks forwards every byte, and never early."""

import random
import socket
import sys
from pathlib import Path

import pytest

from benchmarks.systems.servers import Servers
from benchmarks.systems.zones import _round_trip_ms, run_relay
from raftcoord.protocol.addresses import parse_address
from tests.support.loopback import free_addresses

pytestmark = [pytest.mark.slow, pytest.mark.skipif(sys.platform != "linux", reason="benchmarks run on Linux")]


def test_latency_relay_delivers_all_bytes_then_eof_to_late_reader(tmp_path: Path) -> None:
    far, target = free_addresses(2)
    data = random.Random(1).randbytes(20_000_000)
    with Servers("distance", tmp_path) as relay:
        run_relay(relay, 2, {far: target})
        with socket.create_server(parse_address(target)) as server:
            with socket.create_connection(parse_address(far)) as near:
                near.sendall(data)
            arrived = b""
            while not arrived:  # the first connection may be the relay's empty readiness probe
                with server.accept()[0] as connection, connection.makefile("rb") as stream:
                    arrived = stream.read()
    assert arrived == data


def test_latency_relay_delays_both_directions(tmp_path: Path) -> None:
    far, target, other, unused = free_addresses(4)
    with Servers("distance", tmp_path) as relay:
        run_relay(relay, 20, {far: target, other: unused})
        assert _round_trip_ms(far, target) > 15
