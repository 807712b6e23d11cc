"""Client processes, which run the workload and record the history."""
