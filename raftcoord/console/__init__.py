"""Cluster inspection: the queries behind `raftcoord top` and `raftcoord ui`, and the web UI itself."""
