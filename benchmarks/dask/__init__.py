"""Benchmarks of raftcoord's Dask-compatible objects against Dask's own.

`turn` and the modules that it imports also run under an old Dask release, in an environment without
raftcoord's dependencies, so they must not import raftcoord at module level.
"""
