"""A replica's interfaces to the outside world: clock, randomness, network and disk.

Each is a small Protocol with a real implementation. All other code goes through them, so that deterministic
simulation can run a whole cluster in one process.
"""

from raftcoord.runtime.clock import Clock, MonotonicClock
from raftcoord.runtime.disk import Disk, File, ReadOnlyDisk, RealDisk
from raftcoord.runtime.network import LoopNetwork, Network
from raftcoord.runtime.quiescence import busy_parts
from raftcoord.runtime.rng import Rng, SystemRng
from raftcoord.runtime.runtime import Runtime

__all__ = [
    "Clock",
    "Disk",
    "File",
    "LoopNetwork",
    "MonotonicClock",
    "Network",
    "ReadOnlyDisk",
    "RealDisk",
    "Rng",
    "Runtime",
    "SystemRng",
    "busy_parts",
]
