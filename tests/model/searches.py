"""Model-checks recovery.pml with Spin. Needs `spin` and `gcc` (Debian: apt-get install spin gcc libc6-dev).

    searches.py               the quick searches, which the slow tests also run
    searches.py --deep        the larger bounds
    searches.py -v NAME...    the named searches, with their counterexamples

A search must either exhaust its state space without a violation, or find the violation that it expects.
A search that stops early, for lack of memory or depth, is a failure.
"""

import argparse
import re
import resource
import shutil
import subprocess
import sys
import tempfile
from pathlib import Path
from typing import Final, NamedTuple

MODEL: Final = Path(__file__).with_name("recovery.pml")
TOOLS: Final = ("spin", "gcc")
MEMORY_MB: Final = 5500

HOLDS: Final = "holds"
INCOMPLETE: Final = "incomplete"
UNSAFE: Final = ("election safety", "leader completeness", "durability")


class Search(NamedTuple):
    """A search of the model.

    Attributes:
        switches: the bounds and switches; see the top of the model.
        expected: `HOLDS`, or the properties of which one must be violated.
        is_large: the search is worth optimizing, and too large to run breadth-first.
    """

    switches: str
    expected: tuple[str, ...] = (HOLDS,)
    is_large: bool = False


class Result(NamedTuple):
    """The result of a search.

    Attributes:
        outcome: `HOLDS`, `INCOMPLETE` or the name of the violated property.
        details: the counterexample, or the checker's output if the search is incomplete.
    """

    outcome: str
    states: int
    details: str = ""


_SMALL: Final = "TERMS=2 ENTRIES=2"
_REPAIR: Final = "TERMS=3 ENTRIES=2"
_SAME_DISK: Final = f"{_SMALL} FAULTS=2"
_HEAL: Final = "TERMS=2 ENTRIES=3 CHANGES=1 FAULTS=2"
_GROWN: Final = f"{_SMALL} FOUNDERS=1 JOINERS=6 CHANGES=2"
_ROLLBACK: Final = f"{_SMALL} KINDS=ROLLBACK"
_FOUR_VOTERS: Final = "TERMS=3 ENTRIES=2 FOUNDERS=15 CHANGES=2 FAULTS=0 KINDS=0"

QUICK: Final = {
    "two-faults": Search(_SAME_DISK),
    "heal-then-fault": Search(f"{_HEAL} FIRST_KINDS=WIPE", is_large=True),
    "grown-from-one": Search(_GROWN),
    "rollback": Search(_ROLLBACK),
    # Each guard is needed. The bounds are within those of a search that holds with the guard.
    "no-floor-vote": Search(f"{_SMALL} KINDS=CORRUPT NO_FLOOR_VOTE", UNSAFE),
    "no-floor-campaign": Search(f"{_SMALL} KINDS=CORRUPT NO_FLOOR_CAMPAIGN", UNSAFE),
    "no-vote-block": Search(f"{_SMALL} KINDS=CORRUPT NO_VOTE_BLOCK", UNSAFE),
    "no-floor-in-mark": Search(f"{_SAME_DISK} KINDS=CORRUPT NO_FLOOR_IN_MARK", UNSAFE),
    "no-synced-required": Search(f"{_SMALL} KINDS=TAIL NO_SYNCED_REQUIRED", UNSAFE),
    "no-synced-comparison": Search(f"{_SMALL} KINDS=TAIL NO_SYNCED_COMPARISON", UNSAFE),
    "no-segment-check": Search(f"{_SMALL} KINDS=TAIL NO_SEGMENT_CHECK", UNSAFE),
    "no-fresh-numbers": Search(f"{_SAME_DISK} NO_FRESH_NUMBERS", UNSAFE),
    "no-rejoin": Search(f"{_SMALL} KINDS=TAIL NO_REJOIN", UNSAFE),
    "no-peer-check": Search(f"{_GROWN} KINDS=TAIL NO_PEER_CHECK", UNSAFE),
    "no-new-identity": Search(f"{_SMALL} KINDS=WIPE NO_NEW_IDENTITY", UNSAFE),
    "no-boot-ids": Search(f"{_ROLLBACK} NO_BOOT_IDS", UNSAFE),
    "no-ready-rule": Search(f"{_FOUR_VOTERS} NO_READY_RULE", UNSAFE, is_large=True),
    # The bounds reach a finished heal, a second fault, and the replacement's election.
    "probe": Search(f"{_HEAL} FIRST_KINDS=WIPE SEE_SECOND_FAULT", ("probe",)),
    # The limits that the manual states are real.
    "in-window": Search(f"{_SMALL} KINDS=TAIL IN_WINDOW", UNSAFE),
    "missed-boot": Search(f"{_ROLLBACK} MISSED_BOOT", UNSAFE),
    "promotion-stall": Search(f"{_SMALL} CHANGES=2 KINDS=WIPE SEE_STALL", ("recovery",)),
}
DEEP: Final = {
    "one-fault-3x2": Search(_REPAIR),
    "any-two-faults": Search(_HEAL),
    "repair-3x3": Search("TERMS=3 ENTRIES=3 KINDS=CORRUPT"),
    "heal-then-fault-3x3": Search("TERMS=3 ENTRIES=3 CHANGES=1 FAULTS=2 FIRST_KINDS=WIPE"),
    "operator": Search(f"{_SMALL} CHANGES=2"),
    "four-voters": Search(_FOUR_VOTERS),
    "overlapping-faults": Search(f"{_SMALL} CHANGES=1 FAULTS=2 OVERLAP"),
    "rollback-3x2": Search(f"{_REPAIR} KINDS=ROLLBACK"),
}


def missing_tools() -> list[str]:
    """Return the required programs that are not installed."""
    return [tool for tool in TOOLS if shutil.which(tool) is None]


def run_search(search: Search, *, depth_max: int = 10_000) -> Result:
    """Generate the checker for `search`, compile it and run it."""
    defines = [f"-D{each}" for each in search.switches.split()]
    is_deep = search in DEEP.values()
    with tempfile.TemporaryDirectory() as directory:

        def run(*command: str, check: bool = True) -> str:
            return subprocess.run(
                command, cwd=directory, check=check, stdout=subprocess.PIPE, text=True
            ).stdout

        shutil.copy(MODEL, directory)
        run("spin", *defines, "-a", MODEL.name)
        # Breadth-first search finds the shortest counterexample. Neither search order drops states.
        options = (
            ["-O1"] if is_deep or search.is_large else ["-O0", *["-DBFS"] * (HOLDS not in search.expected)]
        )
        run("gcc", "-w", *options, "-DSAFETY", "-DNOREDUCE", f"-DMEMLIM={MEMORY_MB}", "-o", "pan", "pan.c")
        output = run("./pan", "-E", "-n", f"-m{depth_max}", "-w26" if is_deep else "-w23", check=False)
        has_trail = Path(directory, f"{MODEL.name}.trail").exists()
        trace = run("spin", *defines, "-t", "-T", MODEL.name, check=False) if has_trail else ""
    stored = re.search(r"(\S+) states, stored", output)
    states = int(float(stored[1])) if stored else 0
    if violated := re.search(r"VIOLATED: (.+)", trace):
        return Result(
            violated[1], states, "\n".join(re.findall(r"(?m)^(?:r\d|FAULT|VIOLATED|  it).*", trace))
        )
    if "errors: 0" in output and not re.search("not completed|too small|MEMLIM", output):
        return Result(HOLDS, states)
    return Result(INCOMPLETE, states, output)


def _report(name: str, search: Search, *, is_verbose: bool) -> bool:
    """Run a search, print its result, and return whether the result is the expected one."""
    started_s = _cpu_s()
    result = run_search(search)
    is_expected = result.outcome in search.expected
    print(
        f"{'ok' if is_expected else 'FAILED':6} {name:21} {result.outcome:19} {result.states:11,} states "
        f"{_cpu_s() - started_s:4.0f} s  {search.switches}",
        flush=True,
    )
    if result.details and (is_verbose or not is_expected):
        print(result.details, flush=True)
    return is_expected


def _cpu_s() -> float:
    usage = resource.getrusage(resource.RUSAGE_CHILDREN)
    return usage.ru_utime + usage.ru_stime


def main() -> int:
    searches = QUICK | DEEP
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawTextHelpFormatter)
    parser.add_argument("names", nargs="*", metavar="NAME", help=", ".join(searches))
    parser.add_argument("--deep", action="store_true", help="search the larger bounds")
    parser.add_argument("-v", "--verbose", action="store_true", help="print expected counterexamples too")
    arguments = parser.parse_args()
    if unknown := set(arguments.names) - set(searches):
        parser.error(f"no such search: {', '.join(sorted(unknown))}")
    if missing := missing_tools():
        parser.error(f"not installed: {', '.join(missing)} (Debian: apt-get install spin gcc libc6-dev)")
    names = arguments.names or (DEEP if arguments.deep else QUICK)
    results = [_report(name, searches[name], is_verbose=arguments.verbose) for name in names]
    print(f"{sum(results)} of {len(results)} as expected, {_cpu_s():.0f} s of CPU time")
    return 0 if all(results) else 1


if __name__ == "__main__":
    sys.exit(main())
