"""The benchmarks' production configuration and pub/sub loads, on each installed system."""

import asyncio
import contextlib
import select
import socket
import socketserver
import sys
import threading
from dataclasses import replace

import pytest

from benchmarks.harness.cases import PRODUCTION_CASES, client_cases
from benchmarks.scenarios import side_by_side
from benchmarks.systems.all_systems import SYSTEMS
from benchmarks.systems.production import PREFIX, USER, in_production
from benchmarks.systems.raftcoord_replicas import MEMBERS, RAFTCOORD
from benchmarks.systems.zones import in_zones
from raftcoord import Admin
from raftcoord.protocol.addresses import parse_address

pytestmark = [pytest.mark.slow, pytest.mark.skipif(sys.platform != "linux", reason="benchmarks run on Linux")]

INSTALLED = [system for system in map(SYSTEMS.get, ("etcd", "nats", "raftcoord")) if system.version()]
VALUE = b"a readable value " * 4000


class Recorder(contextlib.ExitStack):
    """TCP proxies that record what they forward."""

    def __init__(self):
        super().__init__()
        self.traffic = bytearray()

    def proxy(self, target):
        def forward(near, *_):
            with contextlib.suppress(OSError), socket.create_connection(parse_address(target)) as far:
                while data := (source := select.select([near, far], [], [])[0][0]).recv(65536):
                    self.traffic += data
                    (far if source is near else near).sendall(data)

        server = self.enter_context(socketserver.ThreadingTCPServer(("127.0.0.1", 0), forward))
        threading.Thread(target=server.serve_forever, args=(0.05,)).start()
        self.callback(server.shutdown)
        return f"127.0.0.1:{server.server_address[1]}"

    def between(self, members):
        def run(servers, clients, peers, _):
            with contextlib.ExitStack() as reserved:  # or a proxy could take a server's port
                for address in (*clients, *peers):
                    reserved.enter_context(socket.create_server(parse_address(address)))
                proxies = [self.proxy(peer) for peer in peers]
            members.run(servers, clients, peers, proxies)

        return replace(members, run=run)

    def could_read_value(self):
        assert len(self.traffic) > len(VALUE), "the value bypassed the proxies"
        return VALUE[:50] in self.traffic


async def write(connect, *arguments):
    driver = connect(*arguments)
    await driver.connect()
    step = await driver.prepare("set", "key", VALUE)
    await step()
    await driver.close()


@pytest.mark.parametrize("system", INSTALLED, ids=lambda system: system.name)
def test_production_benchmark_encrypts_client_and_peer_traffic(system, tmp_path):
    with Recorder() as clients, Recorder() as peers:
        recorded = replace(
            system.production, members=lambda admin: peers.between(system.production.members(admin))
        )
        with in_production(system.name, recorded, tmp_path) as cluster:
            asyncio.run(write(recorded.connect, clients.proxy(cluster.address.split(",")[0]), cluster.user))
    assert (clients.could_read_value(), peers.could_read_value()) == (False, False)


def test_recorder_reads_traffic_of_plaintext_benchmark(tmp_path):
    with (
        Recorder() as clients,
        Recorder() as peers,
        in_zones("r", peers.between(MEMBERS), tmp_path) as cluster,
    ):
        asyncio.run(write(RAFTCOORD.connect, clients.proxy(cluster.address.split(",")[0])))
    assert (clients.could_read_value(), peers.could_read_value()) == (True, True)


@pytest.mark.parametrize(
    ("permissions", "problem"),
    [({"write": "*"}, "accepted a write outside"), ({"read": f"{PREFIX}/"}, "denied a write under")],
)
def test_production_benchmark_refuses_wrong_permissions(permissions, problem, tmp_path):
    def add_user(leader, admin):
        return Admin(leader, secret=admin.secret).add_token(USER, **permissions)

    production = replace(RAFTCOORD.production, add_user=add_user)
    with pytest.raises(RuntimeError, match=problem), in_production("r", production, tmp_path):
        pass


def measure(cases, folder):
    systems = [replace(system, setups=system.setups[:1], warmup_s=0) for system in INSTALLED]
    return side_by_side.measure(cases, systems=systems, rounds=1, seconds=0.3, folder=folder, say=print)


def test_production_benchmark_gives_load_generators_the_user_and_one_lock(tmp_path, monkeypatch):
    jobs, run_load = [], side_by_side.run_load
    monkeypatch.setattr(side_by_side, "run_load", lambda *each: jobs.append(each[1]) or run_load(*each))
    measure([replace(PRODUCTION_CASES[-1], connections=2)], tmp_path)
    assert {(bool(job.user), job.shares_key) for job in jobs} == {(True, True)}


def test_pubsub_benchmark_measures_each_load_separately(tmp_path):
    _, *cases = client_cases(read_bytes=1, watchers=3)
    assert len({figure.value for figure in measure(cases, tmp_path)}) == len(cases)
