"""Bundles a replica's clock, randomness, network and disk for dependency injection."""

import msgspec

from raftcoord.runtime.clock import Clock, MonotonicClock
from raftcoord.runtime.disk import Disk, RealDisk
from raftcoord.runtime.network import LoopNetwork, Network
from raftcoord.runtime.rng import Rng, SystemRng


class Runtime(msgspec.Struct, frozen=True):
    """The clock, random source, network and disk to use. Each defaults to the real one.

    Attributes:
        reports_stalls: whether a client logs long waits and holds, and names holders in timeout errors.
            Simulations turn this off, because the lookups would change what a recorded seed does.
    """

    clock: Clock = msgspec.field(default_factory=MonotonicClock)
    rng: Rng = msgspec.field(default_factory=SystemRng)
    network: Network = msgspec.field(default_factory=LoopNetwork)
    disk: Disk = msgspec.field(default_factory=RealDisk)
    reports_stalls: bool = True
