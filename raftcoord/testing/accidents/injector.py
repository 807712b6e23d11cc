"""Lets accidents happen: to the program that was just answered, or to replicas and what is between them."""

from __future__ import annotations

from collections.abc import Callable, Sequence
from typing import Final

from raftcoord.testing.accidents.plan import OF_PROGRAMS, Accident
from raftcoord.testing.accidents.program import ProgramHost, Tell
from raftcoord.testing.world.accidents import Accidents, both_ways
from raftcoord.testing.world.hosts import ReplicaHost
from raftcoord.testing.world.scheduler import stream
from raftcoord.testing.world.world import World

SLOW_NETWORK: Final = 50.0
SLOW_DISK: Final = 100.0
OUTAGE_S: Final = (0.1, 3.0)  # of replicas, and of what is between them
REPLICAS: Final = "replicas"  # who they are, in the story


class Striking(Accidents):
    """The accidents of one run."""

    def __init__(self, world: World[ReplicaHost], programs: Sequence[ProgramHost], tell: Tell) -> None:
        super().__init__(world)
        self._world, self._programs, self._tell = world, programs, tell
        self._rng = stream(world.seed, "striking")

    def strike(self, kind: str, program: ProgramHost, last_s: float) -> None:
        """Let one happen now, to this program or to replicas."""
        if kind in OF_PROGRAMS:
            _OF_PROGRAMS[kind](self, program, last_s)
        else:
            _OF_REPLICAS[kind](self, last_s)

    def strike_as_planned(self, accident: Accident, program: ProgramHost) -> None:
        """Let one of the plan happen."""
        if accident.kind in OF_PROGRAMS:
            last_s = accident.part * program.session_ttl_s
        else:
            last_s = min(max(accident.part, OUTAGE_S[0]), OUTAGE_S[1])
        self.strike(accident.kind, program, last_s)

    def _over(self, last_s: float, who: str, text: str, undo: Callable[[], None]) -> None:
        def end() -> None:
            undo()
            self._tell(who, text, True)

        self.until(round(last_s * 1000), end)

    # Programs.

    def _kill(self, program: ProgramHost, _last_s: float) -> None:
        if program.process is not None:
            self._tell(program.name, "is killed", True)
            program.process.kill()

    def _stand_still(self, program: ProgramHost, last_s: float) -> None:
        process = program.process
        if process is not None and not process.is_paused:
            self._tell(program.name, f"stands still for {last_s:.1f} s", True)
            process.pause()
            self._over(last_s, program.name, "goes on", process.resume)

    def _cut_off(self, program: ProgramHost, last_s: float) -> None:
        self._tell(program.name, f"reaches no replica for {last_s:.1f} s", True)
        directions = both_ways([program.name], self._world.replicas)
        self.block(directions, round(last_s * 1000))

    def _restart_all(self, _program: ProgramHost, _last_s: float) -> None:
        self._tell("programs", "are all killed and started again, as in a deployment", True)
        for program in self._programs:
            if program.process is not None:
                program.process.kill()

    # Replicas.

    def _leader(self) -> ReplicaHost:
        hosts = list(self._world.replicas.values())
        leaders = [host for host in hosts if host.leads]
        return self._rng.choice(leaders or hosts)

    def _crash(self, last_s: float) -> None:
        host = self._leader()
        self._tell(REPLICAS, f"{host.name} leads, and crashes for {last_s:.1f} s", True)
        host.crash(power=False, down_s=last_s)

    def _power_failure(self, last_s: float) -> None:
        host = self._leader()
        self._tell(REPLICAS, f"{host.name} leads, and has no power for {last_s:.1f} s", True)
        host.crash(power=True, down_s=last_s)

    def _all_lose_power(self, last_s: float) -> None:
        self._tell(REPLICAS, f"all have no power for {last_s:.1f} s", True)
        for host in self._world.replicas.values():
            host.crash(power=True, down_s=last_s * (0.5 + self._rng.random() / 2))

    def _split(self, last_s: float) -> None:
        host = self._leader()
        self._tell(REPLICAS, f"{host.name} leads, and reaches no other for {last_s:.1f} s", True)
        others = [name for name in self._world.replicas if name != host.name]
        self.block(both_ways([host.name], others), round(last_s * 1000))

    def _slow_network(self, last_s: float) -> None:
        self._tell("network", f"takes {SLOW_NETWORK:.0f} times as long for {last_s:.1f} s", True)
        hosts = [*self._world.replicas, *(program.name for program in self._programs)]
        directions = both_ways(self._world.replicas, hosts)
        self.slow_down(sorted(set(directions)), SLOW_NETWORK, round(last_s * 1000))

    def _slow_disk(self, last_s: float) -> None:
        host = self._leader()
        self._tell(REPLICAS, f"the disk of {host.name} is slow for {last_s:.1f} s", True)
        host.disk.slow_factor = SLOW_DISK
        self.until(round(last_s * 1000), lambda: setattr(host.disk, "slow_factor", 1.0))


_OF_PROGRAMS: Final[dict[str, Callable[[Striking, ProgramHost, float], None]]] = {
    "kill": Striking._kill,
    "stand still": Striking._stand_still,
    "cut off": Striking._cut_off,
    "restart all": Striking._restart_all,
}
_OF_REPLICAS: Final[dict[str, Callable[[Striking, float], None]]] = {
    "crash": Striking._crash,
    "power failure": Striking._power_failure,
    "all lose power": Striking._all_lose_power,
    "split": Striking._split,
    "slow network": Striking._slow_network,
    "slow disk": Striking._slow_disk,
}
