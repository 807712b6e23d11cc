"""Jepsen-style test suite: injects faults into a real cluster and checks the history that its clients record.

Nothing here is simulated. Each replica runs the shipped package in its own process.

    hosts       network namespaces, replica processes and disks
    nemesis     fault injection, one fault family per module
    workloads   client operations and their checkers, one workload per module
    clients     the client processes, which record the history
    report      HTML reports

Invariants:
  1. A run cleans up everything that it starts or creates, even if it is killed.
  2. Traffic stays on loopback or in network namespaces that the run created.
  3. The verdict depends only on the recorded history and the replicas' data directories, so `analyze` can
     reproduce it.
"""
