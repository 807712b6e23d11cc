"""The nemesis: injects every kind of fault, and heals it again.

Invariants:
  1. A fault affects only hosts, links and disks. It never changes the code of replicas or clients.
  2. After `heal`, no fault is active, including faults that were still in progress. Some effects stay, and
     the cluster must cope with them: damage to a disk (`healing.py`), a blackholed connection, a clock that
     was set, and a `break_call` that is still waiting for its message.
"""

import contextlib
import errno
import os
import random
from asyncio import Protocol
from collections.abc import Callable
from functools import partial
from typing import TYPE_CHECKING, Any, Final

import msgspec

from raftcoord.peers.messages import Envelope
from raftcoord.protocol.errors import RequestImpossible
from raftcoord.raft.interface import NotLeaderError
from raftcoord.storage.journal.memory_log import COMMAND
from raftcoord.testing.raft_checks.probe import EngineView
from raftcoord.testing.raft_checks.voters import MEMBERS
from raftcoord.testing.world.active_faults import ActiveFaults, both_directions
from raftcoord.testing.world.hosts import CLIENT_PORT
from raftcoord.testing.world.network import ConnectionBreak, DnsOutage
from raftcoord.testing.world.process import Process, SimClock
from raftcoord.testing.world.violation import Violation
from simulator.checked_host import CheckedHost
from simulator.faults.corruption import DiskCorrupter
from simulator.faults.data_directory import roll_back_directory, start_twin
from simulator.faults.failpoints import ALL_FAILPOINTS, FAILPOINTS
from simulator.faults.membership import change_members
from simulator.faults.mixed_versions import ReleaseFaults
from simulator.faults.split_brain import bootstrap_second_cluster
from simulator.faults.thin_links import thin_out_links
from simulator.faults.tokens import change_quota, change_tokens
from simulator.faults.unauthenticated import UnauthenticatedFlood
from simulator.scenarios.scenario import Fault

if TYPE_CHECKING:
    from simulator.checked_world import CheckedWorld

MESSAGE_MOMENTS: Final = tuple(
    f"send:{kind}"
    for kind in (
        "pre_vote",
        "pre_vote_reply",
        "request_vote",
        "response_vote",
        "append_entries",
        "next_node_idx",
        "snapshot_chunk",
        "snapshot_reply",
        "timeout_now",
    )
)
MEMBERS_TAG: Final = bytes([MEMBERS])
INTERNAL_ENTRY_MOMENT: Final = "send:own"  # an entry that the leader proposes itself
KEPT_CLIENT_EXTRA_MS: Final = 400
DEAD_LINK_DETECTION_S: Final = 7.0  # replicas must abandon a silent connection within this time
ALL_MOMENTS: Final = (*FAILPOINTS, *MESSAGE_MOMENTS)


class Nemesis(ActiveFaults, ReleaseFaults):
    """Injects a scenario's faults into a world. `FAULTS` maps each fault kind to its method."""

    def __init__(self, world: CheckedWorld, rng: random.Random) -> None:
        super().__init__(world, world.scenario.heal_ms / 1000)
        self.world = self._world = world
        self._rng = rng
        # (moment, sender, nth, action)
        self._message_traps: list[tuple[str, str, int, Callable[[], None]]] = []
        self.event_counts: dict[str, int] = {}
        self.replica_clock_jumps: list[tuple[float, float]] = []  # (global time, seconds)
        self._corrupter = DiskCorrupter(self, rng)

    def __repr__(self) -> str:
        return f"<Nemesis active={len(self._undo)} events={sum(self.event_counts.values())}>"

    def inject(self, fault: Fault) -> None:
        """Inject a fault now."""
        self._world.trace("fault", fault)
        self.count(fault.kind)
        FAULTS[fault.kind](self, fault)

    def heal(self) -> None:
        """End all faults, and restart all replicas that are down."""
        self._message_traps.clear()
        super().heal()
        if "install" in self.event_counts:
            self.install_everywhere()
        for host in self._world.replicas.values():
            host.disk.disarm()
            host.start_soon()
        self._world.operator.retries_rejections = False

    def count(self, what: str) -> None:
        """Increment an event counter for the run's summary."""
        self.event_counts[what] = self.event_counts.get(what, 0) + 1

    # Targets and message traps.

    def random(self) -> float:
        """Return a random number in [0, 1)."""
        return self._rng.random()

    def choose_replica(self, target: str) -> CheckedHost:
        """Return the named host, a random leader for "leader", or otherwise a random non-leader."""
        return self._replica(target)

    def trap_message(self, moment: str, host: CheckedHost, nth: int, action: Callable[[], None]) -> None:
        """Call `action` just before `host` sends its nth message matching `moment`. It may kill the host."""
        self._message_traps.append((moment, host.name, nth, action))

    def _replica(self, target: str) -> CheckedHost:
        replicas = self._world.replicas
        if target in replicas:
            return replicas[target]
        leaders = [host for host in replicas.values() if host.view is not None and host.view.is_leader]
        if target == "leader" and leaders:
            return self._rng.choice(leaders)
        others = [host for host in replicas.values() if host not in leaders]
        return self._rng.choice(others or list(replicas.values()))

    def _some_replicas(self, count: int) -> list[CheckedHost]:
        return self._rng.sample(list(self._world.replicas.values()), count)

    def on_message(self, sender: str, _receiver: str, envelope: Envelope) -> None:
        """Trigger a matching trap for a message that is about to be sent. This may kill the sender."""
        if not self._message_traps:
            return
        moments = {f"send:{envelope['body']['type']}"}
        entries = envelope["body"].get("entries", ())
        if any(entry[0][:1] == MEMBERS_TAG for entry in entries):
            moments.add("send:members")
        if any(_is_internal_entry(entry[0]) for entry in entries):
            moments.add(INTERNAL_ENTRY_MOMENT)
        for position, (wanted, host, nth, action) in enumerate(self._message_traps):
            if wanted in moments and host == sender:
                if nth > 1:
                    self._message_traps[position] = (wanted, host, nth - 1, action)
                    continue
                del self._message_traps[position]
                action()
                return

    # Crashes, stops and pauses.

    def crash(self, fault: Fault) -> None:
        power = bool(fault.options.get("power"))
        self._replica(fault.target).crash(power=power, down_s=fault.last_ms / 1000)

    def crash_many(self, fault: Fault) -> None:
        total = len(self._world.replicas)
        count = {"minority": (total - 1) // 2, "majority": total // 2 + 1, "all": total}[fault.target]
        for host in self._some_replicas(count):
            down_ms = fault.last_ms * (0.5 + self._rng.random())
            host.crash(power=bool(fault.options.get("power")), down_s=down_ms / 1000)

    def crash_at(self, fault: Fault) -> None:
        moment, nth = str(fault.options["moment"]), int(fault.options.get("nth", 1))
        power = bool(fault.options.get("power"))
        anyone = fault.target == "anyone"
        hosts = list(self._world.replicas.values()) if anyone else [self._replica(fault.target)]
        is_triggered = False

        def trigger(host: CheckedHost) -> None:
            nonlocal is_triggered
            if is_triggered:
                return
            is_triggered = True
            self._world.trace("crash_at", (host.name, moment))
            self.count(f"crash_at {moment}")
            # crash again when the restarted process reaches the same failpoint
            if fault.options.get("twice"):
                crash_again = partial(host.crash_now, power=True, down_s=fault.last_ms / 1000)
                self._set_trap(host, fault, moment, 1, crash_again)
            host.crash_now(power=power, down_s=fault.last_ms / 1000)

        for host in hosts:
            self._set_trap(host, fault, moment, nth, partial(trigger, host))

    def _set_trap(
        self, host: CheckedHost, fault: Fault, moment: str, nth: int, action: Callable[[], None]
    ) -> None:
        if moment not in MESSAGE_MOMENTS:
            host.disk.arm(ALL_FAILPOINTS[moment], nth, action, after=bool(fault.options.get("after")))
        else:
            self.trap_message(moment, host, nth, action)

    def stop(self, fault: Fault) -> None:
        self._replica(fault.target).stop()

    def pause(self, fault: Fault) -> None:
        host = self._replica(fault.target)
        if host.process is not None:
            host.process.pause()
            self.until(fault.last_ms, host.process.resume)
        leave = self._cut_off_clients(str(fault.options.get("clients", "none")))
        for client in leave:  # the other clients stay connected and wait
            self._world.network.reset(client, host.name)
        self.block(both_directions([host.name], leave), fault.last_ms)

    # Network faults.

    def isolate(self, name: str, others: list[str], last_ms: int) -> None:
        """Partition a host from `others` for `last_ms`."""
        self.block(both_directions([name], others), last_ms)

    def partition(self, fault: Fault) -> None:
        names = list(self._world.replicas)
        target = self._replica(fault.target).name
        others = [name for name in names if name != target]
        shape = fault.options.get("shape", "isolate")
        if shape == "halves":
            self._rng.shuffle(names)
            half = len(names) // 2
            cut = both_directions(names[:half], names[half:])
        elif shape == "pair":  # the target keeps one peer
            self._rng.shuffle(others)
            cut = both_directions([target, others[0]], others[1:])
        elif shape == "bridge":  # only the target reaches both sides
            self._rng.shuffle(others)
            half = len(others) // 2
            cut = both_directions(others[:half], others[half:])
        elif shape == "ring":  # each replica reaches only its two neighbours
            far = {(a, b) for a in range(len(names)) for b in range(len(names)) if _is_far(a, b, len(names))}
            cut = [(names[a], names[b]) for a, b in sorted(far)]
        elif shape == "deaf":
            cut = [(other, target) for other in others]
        elif shape == "mute":
            cut = [(target, other) for other in others]
        else:
            cut = both_directions([target], others)
        # A client that reaches only the target, until shortly after the partition ends.
        kept = fault.options.get("keeps")
        if kept is None:
            leave = self._cut_off_clients(str(fault.options.get("clients", "none")))
        else:
            leave = [client for client in self._world.clients if client != kept]
            self.block(both_directions([kept], others), fault.last_ms + KEPT_CLIENT_EXTRA_MS)
        cut += both_directions([target], leave)
        if fault.options.get("reset"):
            for one, other in cut:
                self._world.network.reset(one, other)
        self.block(cut, fault.last_ms)

    def isolate_on_internal_entry(self, fault: Fault) -> None:
        """Isolate a leader as it replicates an entry of its own, so that it does not learn the outcome."""
        is_triggered = False

        def trigger(host: CheckedHost) -> None:
            nonlocal is_triggered
            if not is_triggered:
                is_triggered = True
                self.count("cut_at_own: in time")
                others = [name for name in self._world.replicas if name != host.name]
                self.isolate(host.name, others, fault.last_ms)

        for host in self._world.replicas.values():
            self.trap_message(
                INTERNAL_ENTRY_MOMENT, host, int(fault.options.get("nth", 1)), partial(trigger, host)
            )

    def _cut_off_clients(self, which: str) -> list[str]:
        """Choose the clients to partition from the target: "all", "some" or none."""
        clients = list(self._world.clients)
        if which == "some":
            return [client for client in clients if self._rng.random() < 0.5]
        return clients if which == "all" else []

    def cut_client(self, fault: Fault) -> None:
        self.block(both_directions([fault.target], list(self._world.replicas)), fault.last_ms)

    def lure_clients_to_stale_leader(self, fault: Fault) -> None:
        """Pause a replica while clients can reach only that replica, then resume it and isolate the clients.

        A paused leader is deposed meanwhile. On resuming, it handles client requests before it learns that.
        """
        host = self._replica(fault.target)
        pause_s, cut_ms = fault.last_ms / 1000, int(fault.options.get("cut_ms", 1000))
        clients = list(self._world.clients)
        others = [name for name in self._world.replicas if name != host.name]
        self.pause(fault)
        self.block(both_directions([host.name], others), fault.last_ms + 50)
        self.block(both_directions(clients, others), fault.last_ms + cut_ms)
        for client in clients:
            for replica in self._world.replicas:
                self._world.network.reset(client, replica)
        cut_off = partial(self.block, both_directions(clients, [host.name]), cut_ms)
        self.later(pause_s + float(fault.options.get("after_ms", 5)) / 1000, cut_off)

    def stall(self, fault: Fault) -> None:
        target = self._replica(fault.target).name
        if "other" in fault.options:
            other = self._replica(str(fault.options["other"])).name
        else:
            other = self._rng.choice([name for name in self._world.replicas if name != target] or [target])
        self.block([(target, other)], fault.last_ms)
        if fault.options.get("reset"):  # the sender cannot know how much of the data in flight arrived
            self.later(fault.last_ms / 1000 * 0.99, lambda: self._world.network.reset(target, other))

    def fade_client(self, fault: Fault) -> None:
        """Delay a client's incoming traffic, then partition it, so that its last response is already old."""
        directions = [(replica, fault.target) for replica in self._world.replicas]
        self.slow_down(directions, float(fault.options.get("factor", 100)), fault.last_ms)
        self.later(fault.last_ms / 2000, lambda: self.cut_client(fault))

    def slow_links(self, fault: Fault) -> None:
        hosts = [*self._world.replicas, *self._world.clients]
        target = self._replica(fault.target).name
        directions = both_directions([target], [host for host in hosts if host != target])
        self.slow_down(directions, float(fault.options.get("factor", 20)), fault.last_ms)

    def reset(self, fault: Fault) -> None:
        hosts = [*self._world.replicas, *self._world.clients]
        target = self._replica(fault.target).name
        for other in hosts:
            if other != target and self._rng.random() < 0.6:
                self._world.network.reset(target, other)

    def blackhole_connections(self, fault: Fault) -> None:
        """Silently drop all traffic on a replica's existing peer connections. New connections work."""
        host, world = self._replica(fault.target), self._world
        others = [name for name in world.replicas if name != host.name]
        silent = [end for other in others for end in world.network.blackhole(host.name, other)]

        def check() -> None:
            if used := [end for end in silent if end.is_used]:
                text = f"{used} are still in use after {DEAD_LINK_DETECTION_S} s without traffic"
                world.scheduler.fail(Violation("timely notifications", text))

        world.scheduler.after(DEAD_LINK_DETECTION_S, check)

    def break_call(self, fault: Fault) -> None:
        """Break a client's connection at one of its next messages. The replica may notice only later."""
        nth, is_read = int(fault.options.get("nth", 0)), bool(fault.options.get("is_read"))
        self._world.network.break_later(fault.target, ConnectionBreak(nth, fault.last_ms / 1000, is_read))

    def fail_dns(self, fault: Fault) -> None:
        """Make a client's DNS lookups hang or fail."""
        network, dns_failure = self._world.network, DnsOutage(is_silent=bool(fault.options.get("is_silent")))
        network.dns_outages[fault.target] = dns_failure

        def restore_dns() -> None:
            if network.dns_outages.get(fault.target) is dns_failure:
                del network.dns_outages[fault.target]
            for waiting in dns_failure.waiting:
                waiting()

        self.until(fault.last_ms, restore_dns)

    def flood_unauthenticated(self, fault: Fault) -> None:
        """Flood a replica with unauthenticated connections that stay idle or send malformed data."""
        world, name = self._world, f"x{self._rng.getrandbits(32):x}"
        clock = SimClock(world.scheduler, start_s=0.0, rate=1.0)
        process = Process(world.scheduler, name=name, number=0, clock=clock, rng=self._rng)
        count, connect = int(fault.options.get("count", 3)), world.network.connect
        flood = UnauthenticatedFlood(
            world.replicas[fault.target],
            process,
            self._rng,
            lambda make, port: connect(process, name, make, fault.target, port),
            world.scheduler.fail,
        )
        for _ in range(count):
            if fault.options.get("talk"):
                flood.open_connection()
            else:
                process.spawn(connect(process, name, Protocol, fault.target, CLIENT_PORT))

        def leave() -> None:
            flood.check()
            process.kill()
            world.network.process_died(name)

        self.until(fault.last_ms, leave)

    # Disk faults.

    def slow_disk(self, fault: Fault) -> None:
        disk = self._replica(fault.target).disk
        self.slow_down_disk(disk, float(fault.options.get("factor", 50)), fault.last_ms)

    def fail_disk(self, fault: Fault) -> None:
        host = self._replica(fault.target)
        number = int(fault.options.get("errno", errno.EIO))
        power_ms = fault.options.get("then_power_ms")  # follow the I/O error with a power loss

        def action() -> None:
            host.io_errors.append(os.strerror(number))
            if power_ms is not None:
                self.later(power_ms / 1000, partial(host.crash, power=True, down_s=fault.last_ms / 1000))
            raise OSError(number, os.strerror(number))

        host.disk.arm(ALL_FAILPOINTS[fault.options["moment"]], int(fault.options.get("nth", 1)), action)

    def fill_disk(self, fault: Fault) -> None:
        host = self._replica(fault.target)
        store = host.disk.store
        used = sum(len(inode.current) for inode in store.files.values())
        store.capacity_bytes = used + int(fault.options.get("left_bytes", 0))
        store.is_copy_on_write = bool(fault.options.get("copy_on_write"))

        def free() -> None:
            store.capacity_bytes = None

        self.until(fault.last_ms, free)

    def corrupt_disk(self, fault: Fault) -> None:
        self._corrupter.inject(fault)

    # Clock jumps and operator commands.

    def jump_clock(self, fault: Fault) -> None:
        hosts: dict[str, Any] = {**self._world.replicas, **self._world.clients}
        host = hosts.get(fault.target) or self._replica(fault.target)
        host.clock.jump(fault.last_ms / 1000)
        if fault.target not in self._world.clients:
            self.replica_clock_jumps.append((self._world.scheduler.now, fault.last_ms / 1000))
        if host.process is not None:
            host.process.clock_jumped()

    def set_clock(self, fault: Fault) -> None:
        """Set the wall clock of a replica, or of "all", to `off_ms` from the time of the world."""
        hosts = self._world.replicas.values() if fault.target == "all" else [self._replica(fault.target)]
        for host in hosts:
            host.clock.wall_offset_s = fault.options["off_ms"] / 1000

    def transfer(self, fault: Fault) -> None:
        host = self._replica("leader")
        if host.view is not None and host.process is not None:
            host.request(lambda _: self._transfer(host, is_free=bool(fault.options.get("free"))))

    async def _transfer(self, host: CheckedHost, *, is_free: bool) -> None:
        """Transfer leadership to a random replica or, if `is_free`, to the replica that the leader picks."""
        assert host.view is not None
        others = [name for name in self._world.replicas if name != host.name]
        target = None if is_free else self._rng.choice([None, *others])
        # The host may have lost leadership meanwhile, or the target may not be a voter.
        with contextlib.suppress(NotLeaderError, ValueError):
            await host.view.engine.transfer_leadership(target)

    def snapshot(self, fault: Fault) -> None:
        host = self._replica(fault.target)
        if host.view is not None and host.process is not None:
            host.process.spawn(_ignore_errors(self._request_snapshot(host, host.view)))

    async def _request_snapshot(self, host: CheckedHost, view: EngineView) -> None:
        """Request a snapshot twice, as a backup does, since the first one may already be in progress."""
        index, disk = view.applied_index, host.disk.store
        with contextlib.suppress(RequestImpossible):
            await view.engine.snapshot()
        refusals = disk.full_count
        try:
            written = await view.engine.snapshot()
        except RequestImpossible as refusal:
            problem = f"reports {refusal}, but its disk is not full" if disk.full_count == refusals else ""
        else:
            problem = f"reports a snapshot at {written}, but had applied {index}" if written < index else ""
        if problem:
            self._world.scheduler.fail(Violation("requested snapshots", f"{host.name} {problem}"))

    def backup(self, fault: Fault) -> None:
        """Start a backup. It is not a fault, but is scheduled like one so that it overlaps with faults."""
        self._world.backups.start()

    # Client faults.

    # The shrinker may remove a client but keep the faults that target it.

    def kill_client(self, fault: Fault) -> None:
        client = self._world.clients.get(fault.target)
        if client is not None:
            client.kill()

    def cancel_tasks(self, fault: Fault) -> None:
        client = self._world.clients.get(fault.target)
        if client is not None:
            client.cancel_tasks()

    def pause_client(self, fault: Fault) -> None:
        client = self._world.clients.get(fault.target)
        if client is not None and client.process is not None:
            client.process.pause()
            self.until(fault.last_ms, client.process.resume)


def _is_internal_entry(command: bytes) -> bool:
    """Whether an entry has a command without a session, which the leader proposed itself."""
    return command[:1] == COMMAND and any(
        session == 0 for session, *_ in msgspec.msgpack.decode(command[1:])[1]
    )


async def _ignore_errors(work: Any) -> None:
    try:
        await work
    except Exception:
        return  # replica failures are checked elsewhere


def _is_far(one: int, other: int, count: int) -> bool:
    return one != other and (one - other) % count not in (1, count - 1)


FAULTS: Final[dict[str, Callable[[Nemesis, Fault], None]]] = {
    "crash": Nemesis.crash,
    "crash_many": Nemesis.crash_many,
    "crash_at": Nemesis.crash_at,
    "stop": Nemesis.stop,
    "pause": Nemesis.pause,
    "partition": Nemesis.partition,
    "cut_at_own": Nemesis.isolate_on_internal_entry,
    "lure": Nemesis.lure_clients_to_stale_leader,
    "stall": Nemesis.stall,
    "slow_links": Nemesis.slow_links,
    "thin_links": thin_out_links,
    "fade_client": Nemesis.fade_client,
    "reset": Nemesis.reset,
    "hush": Nemesis.blackhole_connections,
    "break_call": Nemesis.break_call,
    "lose_names": Nemesis.fail_dns,
    "strangers": Nemesis.flood_unauthenticated,
    "slow_disk": Nemesis.slow_disk,
    "fail_disk": Nemesis.fail_disk,
    "fill_disk": Nemesis.fill_disk,
    "rot": Nemesis.corrupt_disk,
    "jump_clock": Nemesis.jump_clock,
    "set_clock": Nemesis.set_clock,
    "transfer": Nemesis.transfer,
    "snapshot": Nemesis.snapshot,
    "backup": Nemesis.backup,
    "members": change_members,
    "older_folder": roll_back_directory,
    "twin": start_twin,
    "begin_again": bootstrap_second_cluster,
    "cut_client": Nemesis.cut_client,
    "kill_client": Nemesis.kill_client,
    "cancel_tasks": Nemesis.cancel_tasks,
    "pause_client": Nemesis.pause_client,
    "install": Nemesis.install,
    "upgrade": Nemesis.upgrade,
    "mark": Nemesis.mark,
    "token": change_tokens,
    "quota": change_quota,
}
