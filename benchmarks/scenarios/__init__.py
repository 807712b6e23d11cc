"""What is measured. A module is either sections of `python -m benchmarks`, or a command of its own."""
