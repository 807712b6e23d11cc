"""Live runs: a workload against a running deployment, while its operator causes the faults."""
