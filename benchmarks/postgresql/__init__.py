"""raftcoord beside a replicated PostgreSQL: `speed.py` measures throughput, and `drill.py` injects faults."""
