"""Deterministic simulation testing: a whole cluster and its clients in one process.

Replicas and clients run the production code. Only time, randomness, the network and the disks are simulated
(see `raftcoord/testing/world`), so a seed determines a run and replays it exactly.

- `scenarios/` describes a run as data, and generates that data from a seed.
- `checked_world.py`, `checked_host.py` and `clients.py` execute a scenario.
- `faults/` injects the faults, and `kinds/` has the workload and the model of each kind of object.
- `checks/` has the invariants and their checkers, and `model/` the reference model of the store.
- `simulation.py` runs one scenario, `batch.py` runs many, and `shrink.py` minimizes a failing scenario.
"""
