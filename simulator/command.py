"""The `python -m simulator` command: argument parsing and output."""

import contextlib
import secrets
import sys
import time
from collections.abc import Callable, Collection, Iterator
from contextlib import AbstractContextManager
from functools import partial
from pathlib import Path
from typing import Final

import click
from rich.console import Console
from rich.progress import BarColumn, MofNCompleteColumn, Progress, TextColumn, TimeRemainingColumn

from raftcoord.cli.exits import EXPECTED_ERRORS, Exit, report_error
from raftcoord.console.texts import count_text
from simulator.batch import load_patch, run_batch
from simulator.checks.invariants import INVARIANTS
from simulator.same_as import commit_of, compare, find_unrepeatable
from simulator.scenarios.generate import generate
from simulator.scenarios.scenario import Scenario, decode, encode
from simulator.shrink import Shrinker
from simulator.simulation import Result, simulate
from simulator.trace import Trace

FRESH_SEED_BITS: Final = 40
LINES_SHOWN: Final = 60

EPILOG = """\b
Examples:
  python -m simulator --seeds 1000                    run random seeds on all cores until one fails
  python -m simulator --seeds 500 --first-seed 7000   run seeds 7000 to 7499
  python -m simulator --seed 7042 --trace             replay one seed and print every event
  python -m simulator --seed 7042 --shrink            print a minimal failing scenario as JSON
  python -m simulator --scenario failing.json --trace
  python -m simulator --seeds 30 --same-as main       check that no message or disk write has changed

\b
Exit codes:
  0  all invariants held
  1  an invariant was violated, or --same-as or --twice found a difference
  2  usage error
"""


@click.command(epilog=EPILOG, context_settings={"help_option_names": ["-h", "--help"]})
@click.option("--seeds", type=click.IntRange(1), metavar="COUNT", help="Run COUNT consecutive seeds.")
@click.option("--first-seed", type=click.IntRange(0), help="First seed to run. Default: random.")
@click.option(
    "--also", type=click.Path(exists=True, dir_okay=False), help="File of extra seeds, one per line."
)
@click.option("--same-as", metavar="REVISION", help="Compare each run with the same seed at a git revision.")
@click.option(
    "--twice",
    type=click.IntRange(0),
    metavar="COUNT",
    help="Check that the first COUNT seeds replay exactly.",
)
@click.option("--jobs", type=click.IntRange(1), help="Number of worker processes. Default: one per core.")
@click.option("--seed", type=click.IntRange(0), help="Run a single seed.")
@click.option(
    "--scenario",
    "scenario_path",
    type=click.Path(exists=True, dir_okay=False),
    help="Run a scenario from a JSON file.",
)
@click.option("--trace", is_flag=True, help="Print every event of the run.")
@click.option("--shrink", is_flag=True, help="Minimize a failing scenario and print it as JSON.")
@click.option("--patch", metavar="FILE:NAME", help="Run inside this context manager, e.g. to inject a bug.")
def simulate_command(
    seeds: int | None,
    first_seed: int | None,
    also: str | None,
    same_as: str | None,
    twice: int | None,
    jobs: int | None,
    seed: int | None,
    scenario_path: str | None,
    trace: bool,
    shrink: bool,
    patch: str | None,
) -> int:
    """Run deterministic simulation tests of a whole cluster and its clients.

    Replicas and clients run the production code on simulated time, network and disks. A seed determines the
    workload and the faults, and replays the run exactly.
    """
    if (seeds is not None) + (seed is not None) + (scenario_path is not None) != 1:
        raise click.UsageError("pass exactly one of --seeds, --seed and --scenario")
    if seeds is None and any(option is not None for option in (first_seed, also, same_as, twice, jobs)):
        raise click.UsageError("--first-seed, --also, --same-as, --twice and --jobs require --seeds")
    if seeds is not None and (trace or shrink):
        raise click.UsageError("--trace and --shrink require --seed or --scenario")
    if same_as is not None and patch is not None:
        raise click.UsageError("--patch cannot be combined with --same-as")
    if twice and (same_as, patch) != (None, None):
        raise click.UsageError("--twice cannot be combined with --same-as or --patch")
    if seeds is not None:
        commit = None if same_as is None else commit_of(same_as)
        first = secrets.randbits(FRESH_SEED_BITS) if first_seed is None else first_seed
        print(f"seeds {first} … {first + seeds - 1}", flush=True)
        chosen = [*read_seeds(also), *range(first, first + seeds)]
        if commit is not None:
            return compare_seeds(chosen, jobs, commit)
        return run_seeds(chosen, jobs, patch, twice=range(first, first + (twice or 0)))
    if scenario_path is None:
        scenario, source = generate(seed or 0), f"--seed {seed}"
    else:
        scenario, source = decode(Path(scenario_path).read_bytes()), f"--scenario {scenario_path}"
    if patch is not None:
        source += f" --patch {patch}"
    with _patched(patch):
        return run_scenario(scenario, source, trace=trace, shrink=shrink)


def read_seeds(path: str | None) -> list[int]:
    """Return the first word of each line of a seed file as a seed. "#" starts a comment."""
    if path is None:
        return []
    lines = [line.partition("#")[0].split() for line in Path(path).read_text(encoding="utf-8").splitlines()]
    return [int(words[0]) for words in lines if words]


def _patched(patch: str | None) -> AbstractContextManager[object]:
    return contextlib.nullcontext() if patch is None else load_patch(patch)()


def run_seeds(seeds: list[int], jobs: int | None, patch: str | None, twice: Collection[int] = ()) -> int:
    """Run seeds in parallel with a progress bar, report the first failure, and return the exit code.

    Args:
        twice: the seeds to run again afterwards, which must give the same hash.
    """
    hashes: dict[int, int] = {}
    started_at = time.perf_counter()
    simulated_s = cpu_s = 0.0
    calls = 0
    with (
        _progress(len(seeds)) as advance,
        contextlib.closing(run_batch(seeds, jobs=jobs, patch=patch)) as results,
    ):
        failed = None
        for result in results:
            simulated_s, cpu_s = simulated_s + result.simulated_s, cpu_s + result.cpu_s
            calls += result.calls
            if result.violation is not None:
                failed = result
                break
            if result.seed in twice:
                hashes[result.seed] = result.hash
            next(advance)
    elapsed_s = time.perf_counter() - started_at
    if failed is not None:
        with _patched(patch):
            source = f"--seed {failed.seed}" + ("" if patch is None else f" --patch {patch}")
            _show_failure(generate(failed.seed), source, failed)
        return Exit.NO
    print(
        f"{count_text(len(seeds), 'seed')}, no violations: {simulated_s:,.0f} simulated seconds, "
        f"{count_text(calls, 'call')}, in {elapsed_s:,.0f} s "
        f"({simulated_s / cpu_s:.0f} simulated seconds per CPU second, "
        f"{3600 * len(seeds) / elapsed_s:,.0f} seeds per hour)"
    )
    return _check_replays(hashes, jobs) if hashes else Exit.OK


def _check_replays(hashes: dict[int, int], jobs: int | None) -> int:
    if differing := find_unrepeatable(hashes, jobs):
        print(f"{len(differing)} of {len(hashes)} seeds do not replay: {differing}")
        print(
            "A run uses real time, real randomness or set order. Compare two outputs of --seed SEED --trace."
        )
        return Exit.NO
    print(f"{count_text(len(hashes), 'seed')} replayed exactly")
    return Exit.OK


def compare_seeds(seeds: list[int], jobs: int | None, commit: str) -> int:
    """Run seeds at `commit` and in this checkout, print the seeds that differ, and return the exit code."""
    differing = []
    with _progress(2 * len(seeds)) as advance, contextlib.closing(compare(commit, seeds, jobs)) as runs:
        for run in runs:
            if run is not None and not run[1]:
                differing.append(run[0])
            next(advance)
    if not differing:
        print(f"{count_text(len(seeds), 'seed')}: every run is the same as at {commit[:10]}")
        return Exit.OK
    print(f"{len(differing)} of {len(seeds)} seeds differ from {commit[:10]}: {sorted(differing)}")
    return Exit.NO


@contextlib.contextmanager
def _progress(total: int) -> Iterator[Iterator[None]]:
    console = Console(stderr=True)
    columns = (TextColumn("simulating"), BarColumn(), MofNCompleteColumn(), TimeRemainingColumn())
    with Progress(*columns, console=console, disable=not console.is_terminal) as progress:
        task = progress.add_task("simulating", total=total)

        def advance() -> Iterator[None]:
            while True:
                progress.advance(task)
                yield

        yield advance()


def run_scenario(scenario: Scenario, source: str, *, trace: bool, shrink: bool) -> int:
    """Run one scenario, print its result and return the exit code. `source` is its replay options."""
    echo = partial(print, file=sys.stderr if shrink else sys.stdout)  # keep stdout for the minimized scenario
    echo(scenario.summary())
    result = simulate(scenario, Trace(echo).record if trace else None)
    echo(
        f"hash {result.hash}, {result.steps} steps, {result.entries} entries, {result.simulated_s:.1f} s "
        f"simulated in {result.real_s:.2f} s"
    )
    if result.violation is None:
        echo("no violations")
        return Exit.OK
    if shrink:
        scenario, source = _shrink(scenario), "--scenario FILE"
        print(encode(scenario).decode())
    _show_failure(scenario, source, result, with_trace=not trace, echo=echo)
    return Exit.NO


def _shrink(scenario: Scenario) -> Scenario:
    def on_shrunk(smaller: Scenario, result: Result) -> None:
        print(f"still fails: {smaller.summary()}: {result.violation}"[:200], file=sys.stderr)

    return Shrinker(scenario, on_shrunk=on_shrunk).run()


def _show_failure(
    scenario: Scenario,
    source: str,
    result: Result,
    *,
    with_trace: bool = True,
    echo: Callable[[str], object] = print,
) -> None:
    """Rerun a failing scenario with tracing, and print the last events and the violation."""
    trace = Trace()
    rerun = simulate(scenario, trace.record)
    if with_trace:
        for line in trace.lines(LINES_SHOWN):
            echo(line[:240])
    violation = rerun.violation or result.violation
    assert violation is not None
    echo(f"\nviolated: {violation.invariant}\n  {violation.text}")
    echo(f"expected: {INVARIANTS.get(violation.invariant, violation.invariant)}")
    echo(f"at step {rerun.steps}, {rerun.simulated_s:.6f} s; {scenario.summary()}")
    echo(f"replay: python -m simulator {source} --trace")


def run(arguments: list[str]) -> int:
    """Run the command with `arguments` and return its exit code."""
    try:
        return int(
            simulate_command.main(arguments, prog_name="python -m simulator", standalone_mode=False) or 0
        )
    except EXPECTED_ERRORS as error:
        return report_error(error)
