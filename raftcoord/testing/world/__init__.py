"""The deterministic simulation runtime: hosts, networks and disks in one process, driven by a seed.

The simulated hosts run production code. This package does not depend on its two users, the fault injection
fixture (`raftcoord/testing/chaos`) and raftcoord's own simulation (`simulator/`).

    scheduler, process          virtual time; processes with their own event loop and clock
    threads, loops, programs    threads, their event loops, and each process's client state
    stdlib_patches              simulated time, randomness and threading for unmodified code
    network, connection         TCP between hosts
    link_rules, interception    latency, partitions and man-in-the-middle attacks
    faulty_disk, disk           a file system that loses unsynced writes; latency and failpoints
    hosts, world, active_faults replica hosts, the assembled world, and temporary faults
    slowdown                    the duration of work on a slow disk or link
"""
