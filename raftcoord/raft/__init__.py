"""Raft consensus: elections, log replication, ReadIndex, membership changes and log compaction.

Start with `interface.py` and `engine.py`. Comments cite the extended Raft paper ("Raft, 5.4.1") and Ongaro's
"Consensus: Bridging Theory and Practice" ("thesis, 6.4"). Only this package imports PySyncObj.
"""
