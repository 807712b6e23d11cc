"""A virtual network: hosts are network namespaces on a bridge, whose links can drop or delay packets.

The run first moves into its own network and mount namespaces (`enter_namespaces`), which hold the bridge.
Each host is the namespace of an idle process. No cleanup is needed however the run ends: the kernel removes
namespaces, links, rules and mounts with their last process. The machine's own network is never touched.

Invariants:
  1. Drop rules affect only traffic between replicas. Clients and the runner can always reach every replica.
  2. A host's rules are replaced as a whole, so no stale rule is left behind.
"""

import json
import os
import shutil
import subprocess
import sys
import tempfile
import time
from collections.abc import Callable, Iterable, Mapping, Sequence
from dataclasses import dataclass, replace
from pathlib import Path
from typing import Any, Final

from raftcoord.local.lifeline import Lifeline

# The programs that network faults need, and their Debian packages.
_TOOLS: Final = {
    "unshare": "util-linux",
    "nsenter": "util-linux",
    "ip": "iproute2",
    "nft": "nftables",
    "tc": "iproute2",
}
_INSIDE: Final = "JEPSEN_TESTS_NAMESPACE"
_SUBNET: Final = "10.77"  # a /16: the third octet counts a host's address changes
RUNNER_ADDRESS: Final = f"{_SUBNET}.0.254"
_UNSHARE: Final = ("unshare", "--net", "--mount")
_UNSHARE_AS_USER: Final = ("unshare", "--user", "--map-root-user", "--net", "--mount")


def enter_namespaces() -> bool:
    """Re-execute this program in new network and mount namespaces. Return whether it is inside them.

    This needs root or unprivileged user namespaces. Without them, the run continues on loopback.
    """
    if os.environ.get(_INSIDE):
        _run("ip", "link", "set", "lo", "up")
        return True
    if missing_tools():
        return False
    for unshare in (_UNSHARE, _UNSHARE_AS_USER):
        if subprocess.run([*unshare, "ip", "link", "set", "lo", "up"], capture_output=True).returncode == 0:
            os.environ[_INSIDE] = "1"
            os.execvp(unshare[0], [*unshare, sys.executable, *sys.orig_argv[1:]])
    return False


def missing_tools() -> list[str]:
    """Return the executables that network faults need and that are not installed."""
    return [tool for tool in _TOOLS if shutil.which(tool) is None]


def why_no_namespaces() -> str:
    """Say why a run is not in its own namespaces, and what to do."""
    if missing := missing_tools():
        packages = " ".join(sorted({_TOOLS[tool] for tool in missing}))
        return f"not on the PATH: {', '.join(missing)} (on Debian: apt-get install {packages})"
    return "network namespaces need root or unprivileged user namespaces, and a run without --no-network"


@dataclass(frozen=True, slots=True)
class Host:
    """A host that runs processes. Without a namespace, it is just a name for the local machine.

    Attributes:
        holder_pid: the process that keeps the namespace alive, or 0 without a namespace.
    """

    name: str
    address: str = "127.0.0.1"
    holder_pid: int = 0

    def wrap_command(self, command: Sequence[str]) -> list[str]:
        """Wrap `command` so that it runs on this host. The wrapper execs it, so the pid stays the same."""
        prefix = ["nsenter", f"--target={self.holder_pid}", "--net"] if self.holder_pid else []
        return [*prefix, *command]


class Network:
    """The bridge and its hosts. Use it only after `enter_namespaces` has returned True."""

    def __init__(self, scratch: Path, lifeline: Lifeline) -> None:
        self._scratch, self._lifeline = scratch, lifeline
        self._hosts: dict[str, Host] = {}
        self._losses: Mapping[tuple[str, str], int] = {}
        _run("ip", "link", "add", "bridge", "type", "bridge")
        _run("ip", "address", "add", f"{RUNNER_ADDRESS}/16", "dev", "bridge")
        _run("ip", "link", "set", "bridge", "up")

    def host(self, name: str, number: int) -> Host:
        """Create a host. `number` is the last octet of its address."""
        holder = self._lifeline.start(
            ["unshare", "--net", "sh", "-c", "echo; exec sleep infinity"], stdout=-1
        )
        assert holder.stdout is not None
        holder.stdout.readline()  # wait until the namespace exists
        host = Host(name, f"{_SUBNET}.0.{number}", holder.pid)
        link = f"to-{name}"
        _run("ip", "link", "add", link, "type", "veth", "peer", "name", "eth0", "netns", str(holder.pid))
        _run("ip", "link", "set", link, "master", "bridge", "up")
        for command in (
            "ip link set lo up",
            f"ip address add {host.address}/16 dev eth0",
            "ip link set eth0 up",
            "nft add table ip faults",
            "nft add chain ip faults arriving { type filter hook input priority 0 ; }",
        ):
            _run(*host.wrap_command(command.split()))
        self._hosts[name] = host
        return host

    def change_address(self, name: str) -> Host:
        """Give a host an address that the run has not used, and return the changed host.

        The old address becomes a black hole. The host keeps answering ARP requests for it, or senders would
        get "no route to host" instead of silence.
        """
        old = self._hosts[name]
        changes, number = old.address.split(".")[2:]
        host = self._hosts[name] = replace(old, address=f"{_SUBNET}.{int(changes) + 1}.{number}")
        script = f"""
            nft 'add table ip holes
                add chain ip holes arriving {{ type filter hook input priority 0 ; }}
                add rule ip holes arriving ip daddr {old.address} counter drop'
            ip address add {old.address}/32 dev lo
            ip address del {old.address}/16 dev eth0
            ip address add {host.address}/16 dev eth0"""
        _run(*host.wrap_command(["sh", "-ec", script]))
        if self._losses:  # their rules name the old address
            self.drop(self._losses)
        return host

    def drop(self, losses: Mapping[tuple[str, str], int]) -> None:
        """Drop the given percentage of packets on each (sender, receiver) link, and heal all others."""
        self._losses = losses
        for name, host in self._hosts.items():
            rules = ["flush chain ip faults arriving"]
            for (sender, receiver), percent in losses.items():
                if receiver == name:
                    chance = "" if percent >= 100 else f"numgen random mod 100 < {percent} "
                    source = self._hosts[sender].address
                    rules.append(f"add rule ip faults arriving ip saddr {source} {chance}counter drop")
            _run(*host.wrap_command(["nft", "\n".join(rules)]))

    def dropped(self) -> int:
        """Return how many packets the current rules have dropped."""
        return self._dropped_by("faults")

    def dropped_at_old_addresses(self) -> int:
        """Return how many packets were sent to addresses that `change_address` has replaced."""
        return self._dropped_by("holes")

    def _dropped_by(self, table: str) -> int:
        count = 0
        for host in self._hosts.values():
            listing = json.loads(_run(*host.wrap_command(["nft", "--json", "list", "ruleset"])))
            rules = [item["rule"] for item in listing["nftables"] if "rule" in item]
            rules = [rule for rule in rules if rule["table"] == table]
            counters = [part["counter"] for rule in rules for part in rule["expr"] if "counter" in part]
            count += sum(counter["packets"] for counter in counters)
        return count

    def limit_bandwidth(self, name: str, kbit_per_s: int) -> None:
        """Limit a host's outgoing bandwidth."""
        rule = f"tc qdisc replace dev eth0 root tbf rate {kbit_per_s}kbit burst 4kb latency 400ms"
        _run(*self._hosts[name].wrap_command(rule.split()))

    def unlimit_bandwidth(self, name: str) -> int:
        """Undo `limit_bandwidth`, and return how many packets were delayed or dropped."""
        host = self._hosts[name]
        (shown,) = json.loads(
            _run(*host.wrap_command(["tc", "-s", "-j", "qdisc", "show", "dev", "eth0", "root"]))
        )
        _run(*host.wrap_command(["tc", "qdisc", "del", "dev", "eth0", "root"]))
        return int(shown["overlimits"] + shown["drops"])

    def delay(self, name: str, delay_ms: int, jitter_ms: int) -> Callable[[], None]:
        """Add latency to a host's traffic in both directions. Return a function that removes it.

        The host's link is rerouted through a user-space VDE switch, because not every kernel has netem.
        """
        directory = tempfile.mkdtemp(prefix="vde-", dir=self._scratch)
        near, far, between = f"near-{name}", f"far-{name}", f"slow-{name}"
        for tap in (near, far):
            _run("ip", "tuntap", "add", "dev", tap, "mode", "tap")
        _run("ip", "link", "add", between, "type", "bridge")
        options: dict[str, Any] = {"stdout": subprocess.DEVNULL, "stderr": subprocess.DEVNULL}
        switch = self._lifeline.start(
            ["vde_switch", "--hub", "--tap", near, "--sock", f"{directory}/switch"],
            stdin=subprocess.PIPE,
            **options,
        )
        while not os.path.exists(f"{directory}/switch/ctl"):
            if switch.poll() is not None:
                raise RuntimeError(f"vde_switch exited with code {switch.returncode}")
            time.sleep(0.01)
        wire = self._lifeline.start(
            ["wirefilter", "-v", f"{directory}/switch:tap://{far}", "-d", f"{delay_ms}+{jitter_ms}"],
            stdin=subprocess.PIPE,
            **options,
        )
        for device, bridge in ((near, between), (far, "bridge"), (f"to-{name}", between)):
            _run("ip", "link", "set", device, "master", bridge, "up")
        _run("ip", "link", "set", between, "up")

        def end() -> None:
            _run("ip", "link", "set", f"to-{name}", "master", "bridge", "up")
            for process in (wire, switch):
                process.kill()
                process.wait()
                self._lifeline.forget(process.pid)
            for device in (near, far, between):
                _run("ip", "link", "del", device)

        return end


def links(senders: Iterable[str], receivers: Iterable[str]) -> list[tuple[str, str]]:
    """Return every (sender, receiver) pair of distinct hosts."""
    receivers = list(receivers)
    return [(sender, receiver) for sender in senders for receiver in receivers if sender != receiver]


def _run(*command: str) -> str:
    result = subprocess.run(command, capture_output=True, text=True, check=False)
    if result.returncode:
        raise RuntimeError(f"{' '.join(command)}: {result.stderr.strip()}")
    return result.stdout
