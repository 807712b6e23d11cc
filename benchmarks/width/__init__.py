"""`python -m benchmarks.width`: the CPU cost of each feature and interface, against its plain form."""
