"""A replica that began its cluster alone loses its folder, and starts with the same command line.

It looks like a new one then, and would found a second cluster beside the one of the others. Meanwhile these
run, cannot be reached, or are down.

Invariants:
  1. Once the others could reach it for a while, it never leads again, however often it starts, also if nobody
     reaches it any more. If they could from the beginning, it never leads at all.
  2. No client reaches it. What it tells clients before that is beyond help, and the manual says so.
"""

from __future__ import annotations

from functools import partial
from typing import TYPE_CHECKING, Final

from raftcoord.testing.simulation.checked_host import JudgedHost
from raftcoord.testing.simulation.faults.membership import join_others, survives_a_loss
from raftcoord.testing.simulation.faults.mixed_versions import FIRST_RELEASE
from raftcoord.testing.simulation.scenarios.scenario import Fault
from raftcoord.testing.world.violation import Violation

if TYPE_CHECKING:
    from raftcoord.testing.simulation.faults.nemesis import Nemesis

REACHED_MS: Final = 6000  # enough to notice that it is there, and to connect
LOOK_EVERY_S: Final = 0.05


def begin_again(nemesis: Nemesis, fault: Fault) -> None:
    """Lose the folder of a replica, which is alone in its settings, and let the others object."""
    world, host = nemesis.world, nemesis.choose(fault.target)
    own_id = host.replica_id
    knows_the_rule = host.release is not FIRST_RELEASE
    if host.view is None or host.join or not (knows_the_rule and survives_a_loss(world, own_id)):
        return
    nemesis.count(f"begin_again: others {fault.options['others']}")
    is_reached = fault.options["others"] == "running"
    away_ms = 0 if is_reached else fault.last_ms
    total_ms = away_ms + REACHED_MS + fault.last_ms
    others = [other for other in world.replicas.values() if other is not host]
    names = [other.name for other in others]
    nemesis.cut_off(host.name, [*world.clients], total_ms)
    if fault.options["others"] == "down":
        for other in others:
            other.crash(power=True, down_s=away_ms / 1000)
    else:
        nemesis.cut_off(host.name, names, away_ms)
    host.heals = False
    host.lose_disk(0.1)
    host.may_not_take_part, host.founds_at_once = True, False
    nemesis.later(0 if is_reached else (away_ms + REACHED_MS) / 1000, partial(_watch, nemesis, host))
    nemesis.later((away_ms + REACHED_MS) / 1000, partial(nemesis.cut_off, host.name, names, fault.last_ms))

    def undo() -> None:
        host.may_not_take_part, host.founds_at_once = False, True
        host.lose_disk(0.1)
        join_others(world, host)
        world.operator.lost[host.name] = own_id
        world.operator.order("member_replace", name=own_id, address=host.address)

    nemesis.until(total_ms, undo)


def _watch(nemesis: Nemesis, host: JudgedHost) -> None:
    """Fail the run if the second cluster serves from now on."""
    if not host.may_not_take_part:
        return
    if host.server is not None and host.server.gateway.is_serving:
        text = f"{host.name} serves a cluster of its own, and members of the first one could reach it"
        nemesis.world.scheduler.fail(Violation("never two clusters", text))
    nemesis.later(LOOK_EVERY_S, partial(_watch, nemesis, host))
