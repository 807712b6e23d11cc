"""Runs the disk fault sweep, and prints the outcomes of each group. Exits with 1 if a trial fails."""

import argparse
import re
import shlex
import sys
from collections import Counter, defaultdict
from fnmatch import fnmatch

from tests.disk_faults.disk_sweep.judge import Outcome
from tests.disk_faults.disk_sweep.trials import GROUPS, run_group

_NAME_WIDTH = max(map(len, GROUPS))


def _row(name: str, counts: Counter[Outcome]) -> str:
    cells = (f"{counts[outcome]:{len(outcome.value) + 2}}" for outcome in Outcome)
    return f"{name:{_NAME_WIDTH}}{counts.total():8}{''.join(cells)}"


def main() -> int:
    parser = argparse.ArgumentParser(prog="disk_sweep", description=__doc__)
    parser.add_argument("groups", nargs="*", metavar="GROUP", help=f"patterns for: {', '.join(GROUPS)}")
    parser.add_argument("--share", type=float, default=1, help="run only this random share of the trials")
    parser.add_argument("--seed", type=int, default=0, help="selects the random share")
    parser.add_argument("--only", default="", metavar="TEXT", help="run only trials with TEXT in their name")
    arguments = parser.parse_args()
    names = [name for name in GROUPS if any(fnmatch(name, each) for each in arguments.groups or ["*"])]
    total: Counter[Outcome] = Counter()
    excused: Counter[str] = Counter()
    print(f"{'':{_NAME_WIDTH}}  trials", *(outcome.value for outcome in Outcome), sep="  ")
    for name in names:
        counts: Counter[Outcome] = Counter()
        failures = defaultdict(list)
        for trial, verdict in run_group(
            name, share=arguments.share, seed=arguments.seed, only=arguments.only
        ):
            counts[verdict.outcome] += 1
            if verdict.outcome.is_failure:
                failures[verdict.outcome, re.sub(r"[0-9a-f]*\d[0-9a-f]*", "", verdict.detail)].append(
                    (trial, verdict)
                )
            elif verdict.detail:
                excused[f"{verdict.outcome.value}, {verdict.detail}"] += 1
        print(_row(name, counts), flush=True)
        for alike in failures.values():
            trial, (outcome, detail) = alike[0]
            print(f"    {len(alike)} x {outcome.value}: {detail}")
            print(f"        such as: {name} --only {shlex.quote(trial)}", flush=True)
        total += counts
    print(_row("total", total), *(f"{count:8} {reason}" for reason, count in excused.items()), sep="\n")
    if not total:
        parser.error("no trial matches")
    return 1 if any(outcome.is_failure for outcome in total) else 0


if __name__ == "__main__":
    sys.exit(main())
