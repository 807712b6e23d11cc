"""Benchmarks of raftcoord, side by side with other systems. Run `python -m benchmarks --help`.

`raftcoord` never imports this package. The comparisons use the public API, as an application would.
"""

import os

# The benchmarks start many replicas, and cached bytecode halves their startup time.
os.environ.pop("PYTHONDONTWRITEBYTECODE", None)
