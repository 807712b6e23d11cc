"""Runs the workloads with pausing threads, each round with the next seed: `make thread-pauses`."""

import argparse
import itertools
import random
import sys
import time

from raftcoord import LocalCluster
from tests.thread_pauses.runner import STALL_S, WORKLOADS, run_workload


def main():
    parser = argparse.ArgumentParser(prog="python -m tests.thread_pauses", description=__doc__)
    parser.add_argument("workloads", nargs="*", help=f"default: {' '.join(WORKLOADS)}")
    parser.add_argument("--minutes", type=float, default=15, help="start no round after this time")
    parser.add_argument("--rounds", type=int, help="stop after this many rounds")
    parser.add_argument("--seed", type=int, default=random.randrange(10**9), help="the first seed")
    parser.add_argument("--size", type=int, default=400, help="tasks or calls in each workload")
    parser.add_argument("--variant", default="", help="run with this broken variant from pauses.py")
    parser.add_argument("--stall", type=float, default=STALL_S, help="seconds without progress that fail")
    options = parser.parse_args()
    if unknown := set(options.workloads) - set(WORKLOADS):
        parser.error(f"unknown workloads: {' '.join(sorted(unknown))}")
    ends_at, results = time.monotonic() + 60 * options.minutes, []
    with LocalCluster(1) as cluster:
        for seed in itertools.islice(itertools.count(options.seed), options.rounds):
            for workload in options.workloads or WORKLOADS:
                started_at = time.monotonic()
                problem = run_workload(
                    cluster.address, workload, seed, options.size, options.variant, options.stall
                )
                print(
                    f"seed {seed}, {time.monotonic() - started_at:.0f} s: {problem or f'{workload} passed'}",
                    flush=True,
                )
                results.append(not problem)
            if time.monotonic() > ends_at:
                break
    print(f"{results.count(True)} passed, {results.count(False)} failed")
    return 0 if all(results) else 1


if __name__ == "__main__":
    sys.exit(main())
