"""RabbitMQ: three nodes on loopback, with a quorum queue, which is replicated with Raft and synced."""

import contextlib
import importlib.util
import os
import shutil
import subprocess
from collections.abc import Iterator
from functools import partial
from pathlib import Path
from typing import Any, Final

from benchmarks.systems.servers import HOST, Servers, free_ports, is_listening

PACKAGE: Final = "put conda-forge's rabbitmq-server on the PATH, and pip install pika"
_NODES: Final = ("node0@localhost", "node1@localhost", "node2@localhost")
# Busy waiting would take the shared cores from the other nodes and the clients.
_ERLANG_FLAGS: Final = "+sbwt none +sbwtdcpu none +sbwtdio none"
_ON_LOOPBACK: Final = "-kernel inet_dist_use_interface {127,0,0,1}"


def is_installed() -> bool:
    return bool(shutil.which("rabbitmq-server") and importlib.util.find_spec("pika"))


@contextlib.contextmanager
def open_channel(address: str) -> Iterator[Any]:
    """Yield a blocking channel on its own connection."""
    import pika

    host, _, port = address.partition(":")
    with pika.BlockingConnection(pika.ConnectionParameters(host, int(port), heartbeat=0)) as connection:
        yield connection.channel()


def declare(channel: Any, queue: str) -> int:
    """Create the quorum queue if it is missing, and return the number of its ready messages."""
    declared = channel.queue_declare(queue, durable=True, arguments={"x-queue-type": "quorum"})
    return int(declared.method.message_count)


def _address_if_listening(port: int) -> str | None:
    return f"{HOST}:{port}" if is_listening(port) else None


def _start_node(servers: Servers, number: int, environment: dict[str, str]) -> None:
    """Start a node, and wait until it has joined the earlier nodes."""
    port, peer_port = free_ports(2)
    settings = {"listeners.tcp.1": f"{HOST}:{port}", "distribution.listener.interface": HOST}
    for index, node in enumerate(_NODES[: number + 1], start=1):
        settings[f"cluster_formation.classic_config.nodes.{index}"] = node
    config = servers.folder / f"{number}.conf"
    config.write_text("".join(f"{key} = {value}\n" for key, value in settings.items()), encoding="utf-8")
    own = {
        "RABBITMQ_NODENAME": _NODES[number],
        "RABBITMQ_CONFIG_FILE": str(config),
        "RABBITMQ_DIST_PORT": str(peer_port),
    }
    servers.run("rabbitmq-server", environment=environment | own)
    servers.wait_for(partial(_address_if_listening, port))


@contextlib.contextmanager
def run_rabbitmq(folder: Path, queue: str) -> Iterator[tuple[str, str]]:
    """Run a new cluster with one queue. Yield the address of the queue's leader, and RabbitMQ's version."""
    with Servers("rabbitmq", folder) as servers:
        environment = {
            "HOME": str(servers.folder),
            "ERL_EPMD_ADDRESS": HOST,
            "ERL_EPMD_PORT": str(*free_ports(1)),
            "RABBITMQ_SERVER_ADDITIONAL_ERL_ARGS": f"{_ERLANG_FLAGS} {_ON_LOOPBACK}",
            "RABBITMQ_CTL_ERL_ARGS": _ON_LOOPBACK,
            "RABBITMQ_MNESIA_BASE": str(servers.folder),
            "RABBITMQ_LOG_BASE": str(servers.folder),
            "RABBITMQ_ENABLED_PLUGINS_FILE": str(servers.folder / "plugins"),
            "RUNNING_UNDER_SYSTEMD": "1",  # the script execs the server, so that `Servers` can kill it
        }

        def ask(program: str, *arguments: str) -> str:
            command = [program, "--node", _NODES[-1], *arguments]
            return subprocess.check_output(command, env=os.environ | environment, text=True)

        servers.run("epmd", environment=environment)
        for number in range(len(_NODES)):
            _start_node(servers, number, environment)
        with open_channel(servers.address) as channel:
            declare(channel, queue)  # the node that a client declares a queue at becomes its leader
        members = ask("rabbitmq-queues", "quorum_status", queue)
        if members.count("follower") != len(_NODES) - 1:
            raise RuntimeError(f"the quorum queue is not replicated to all nodes:\n{members}")
        yield servers.address, ask("rabbitmqctl", "version").strip()
