"""Disk wear: replicas crash one at a time and restart with a corrupt log while the others serve."""

from typing import Final

from jepsen_tests.hosts.corruption import LOG_CORRUPTIONS
from jepsen_tests.nemesis.family import FaultFamily
from jepsen_tests.nemesis.healing import corruption_fault, crash_alone

FAMILY: Final = FaultFamily(
    description="replicas crash one at a time with a corrupt log, and heal while the others serve",
    faults={
        name: corruption_fault(corruptions, crash_alone) for name, corruptions in LOG_CORRUPTIONS.items()
    },
    seconds=(0.0, 0.1),
    heals_within_s=4.0,
)
