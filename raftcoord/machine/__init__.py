"""The replicated state machine. It is pure, deterministic and total.

It uses no clock, randomness, I/O, logging or asyncio. All of its input comes from the commands in the log.
"""

from raftcoord.machine.cluster import MachineError
from raftcoord.machine.machine import Machine
from raftcoord.machine.outcome import Applied, Completed, SessionView

__all__ = ["Applied", "Completed", "Machine", "MachineError", "SessionView"]
