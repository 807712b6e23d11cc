"""The "rot" fault: permanent damage to one disk, from which the cluster must heal (`healing.py`).

Options:
    what, how   a key of `bit_rot.PLACES`, and a key of `damage.SHAPES`.
    live        the replica keeps running. Otherwise it loses power first, or shuts down if `clean` is set.
    with_synced the file `synced` vanishes too.
    again       the disk may still be healing from earlier damage.
    lag_ms      make the victim the only running replica with the latest writes: partition as many voters as a
                quorum can spare for that long, then damage the disk and crash the rest for `last_ms`.
"""

import random
from collections import defaultdict, deque
from functools import partial
from typing import TYPE_CHECKING, Final

from raftcoord.testing.raft_checks.probe import SYNCED_MARK_PATH
from raftcoord.testing.world.faulty_disk import FaultyDisk
from raftcoord.testing.world.violation import Violation
from simulator.checked_host import CheckedHost
from simulator.faults.bit_rot import Corruption, marked_batch
from simulator.faults.damage import (
    IN_PLACE_SHAPES,
    Image,
    Overwrite,
    Replacement,
    choose_damage,
    hides_recent_writes,
)
from simulator.scenarios.scenario import Fault

if TYPE_CHECKING:
    from simulator.faults.nemesis import Nemesis

IMAGE_INTERVAL_S: Final = 0.3
IMAGES_MAX: Final = 10  # per replica; older images are dropped
DRAWS_MAX: Final = 8
DOWN_S: Final = 0.05
STOP_POLL_S: Final = 0.02  # less than the shortest restart delay


def draw_damage(
    disk: FaultyDisk, fault: Fault, rng: random.Random, earlier: list[Image], *, is_only_copy: bool = False
) -> list[Corruption]:
    """Choose the fault's damage, outside the manual's exclusions. Returns [] if no such damage is found."""
    place, shape = str(fault.options.get("what", "journal")), str(fault.options.get("how", "flip"))
    # A single replica without its log tail or synced mark starts a new history: `lost_tail.py` covers that.
    marked = 0 if is_only_copy else marked_batch(disk)
    for _ in range(DRAWS_MAX):
        damage = choose_damage(disk, place, shape, rng, earlier)
        if is_only_copy and any(each.path == SYNCED_MARK_PATH for each in damage):
            continue
        if damage and fault.options.get("with_synced") and SYNCED_MARK_PATH in disk.files:
            return [*damage, Replacement(SYNCED_MARK_PATH, None, disk.contents()[SYNCED_MARK_PATH])]
        if damage and not hides_recent_writes(disk, damage, shape, marked):
            return damage
    return []


class DiskCorrupter:
    """Injects "rot" faults, and keeps the earlier disk images to which files can revert."""

    def __init__(self, nemesis: Nemesis, rng: random.Random) -> None:
        self._nemesis, self._world, self._rng = nemesis, nemesis.world, rng
        self._images: dict[str, deque[Image]] = defaultdict(
            partial(deque, maxlen=IMAGES_MAX)
        )  # by replica id
        if any(str(fault.options.get("how")).startswith("old_") for fault in self._world.scenario.faults):
            nemesis.later(IMAGE_INTERVAL_S, self._take_images)

    def _take_images(self) -> None:
        for host in self._world.replicas.values():
            if host.view is not None:
                self._images[host.view.name].append(host.disk.store.durable_contents())
        self._nemesis.later(IMAGE_INTERVAL_S, self._take_images)

    def inject(self, fault: Fault) -> None:
        """Inject a fault now, or begin its schedule."""
        victim, lag_ms = self._nemesis.choose_replica(fault.target), int(fault.options.get("lag_ms", 0))
        if not lag_ms or not self._may_damage(victim, fault):
            self._stop_and_damage(victim, fault, [])
            return
        voters = self._world.raft_checks.voter_tracker.committed_voters
        others = [host for host in self._world.replicas.values() if host is not victim]
        followers = [host for host in others if host.replica_id in voters and not host.leads]
        laggards = self._rng.sample(followers, min((len(voters) - 1) // 2, len(followers)))
        holders = [host for host in others if host not in laggards]
        for host in laggards:
            self._nemesis.isolate(host.name, [each.name for each in (victim, *holders)], lag_ms + 1)
        self._nemesis.later(lag_ms / 1000, partial(self._stop_and_damage, victim, fault, holders))

    @property
    def _is_only_copy(self) -> bool:
        settings = self._world.scenario.settings
        return settings.replicas == 1 and not settings.spares

    def _may_damage(self, host: CheckedHost, fault: Fault) -> bool:
        if host.corruptions or host.is_retired or host.replica_id in ("", *host.lost_ids):
            return False  # there is no data to damage, or the replica has yet to find the previous damage
        if self._is_only_copy:  # nothing can heal it, so the damage must be one that can be undone
            return fault.options.get("how", "flip") in IN_PLACE_SHAPES and not fault.options.get(
                "with_synced"
            )
        return self._world.healing.is_covered(host, again=bool(fault.options.get("again")))

    def _stop_and_damage(self, host: CheckedHost, fault: Fault, holders: list[CheckedHost]) -> None:
        if not self._may_damage(host, fault):
            return
        for holder in holders:
            holder.crash(power=self._rng.random() < 0.5, down_s=fault.last_ms / 1000)
        if (
            host.is_serving
            and fault.options.get("live")
            and fault.options.get("how", "flip") in IN_PLACE_SHAPES
        ):
            self._damage(host, fault)
        elif host.is_serving and fault.options.get("clean"):
            host.stop()
            self._damage_once_down(host, host.incarnation, fault)
        else:
            self._cut_power_and_damage(host, fault)

    def _damage_once_down(self, host: CheckedHost, incarnation: int, fault: Fault) -> None:
        if host.is_up and host.incarnation == incarnation:
            self._nemesis.later(STOP_POLL_S, partial(self._damage_once_down, host, incarnation, fault))
        elif self._may_damage(host, fault):
            self._cut_power_and_damage(host, fault)

    def _cut_power_and_damage(self, host: CheckedHost, fault: Fault) -> None:
        host.crash(power=True, down_s=DOWN_S)  # the page cache would hide the damage
        if host.is_up:
            raise Violation("simulation", f"{host.name} is up after a crash")
        self._damage(host, fault)

    def _damage(self, host: CheckedHost, fault: Fault) -> None:
        store, images = host.disk.store, self._images[host.replica_id]
        damage = draw_damage(store, fault, self._rng, [*images], is_only_copy=self._is_only_copy)
        if not damage:
            self._nemesis.count("rot: nothing to damage, or excluded")
            return
        self._world.trace("fault", (host.name, damage))
        self._nemesis.count(f"rot: {fault.options.get('what', 'journal')}")
        self._nemesis.count(f"rot: {fault.options.get('how', 'flip')}")
        membership = self._world.raft_checks.voter_tracker.newest
        if not self._world.operator.is_done or (membership is not None and not membership.is_settled):
            self._nemesis.count("rot: during a change")
        intact = host.keep_image()
        for each in damage:
            each.inject(store)
        images.append(store.durable_contents())  # a file may revert to its corrupt contents after a repair
        host.corruptions = damage
        self._world.healing.on_damaged(host, intact, is_only_copy=self._is_only_copy)
        if self._is_only_copy:  # manual: repair is not automatic with fewer than three voters
            self._nemesis.until(fault.last_ms, partial(_undo, host, damage))


def _undo(host: CheckedHost, damage: list[Corruption]) -> None:
    if host.corruptions is damage:
        host.corruptions = []
        for each in damage:
            # The replica may have rewritten the file. An overwritten block can be partly left even then.
            if isinstance(each, Overwrite) or each.is_present(host.disk.store):
                each.repair(host.disk.store)
