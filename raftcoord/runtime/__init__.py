"""What a replica needs from outside: time, randomness, network and disk.

Each is a small Protocol plus the real implementation. The rest of the package reaches them only
through these, so that a whole cluster can run in one process on simulated ones.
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
