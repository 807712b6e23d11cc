"""Batch runner: simulates many seeds in parallel worker processes.

Invariants:
  1. Results arrive in any order. The caller ends the batch at the first failure by closing the iterator,
     which terminates all runs in progress.
"""

import contextlib
import importlib.util
import multiprocessing
import os
import signal
import sys
from collections.abc import Callable, Generator, Iterable
from contextlib import AbstractContextManager
from multiprocessing.pool import Pool
from pathlib import Path
from typing import Final

from simulator.simulation import Result, simulate

SEEDS_PER_PROCESS: Final = 200  # workers are recycled to bound their memory

Patch = Callable[[], AbstractContextManager[object]]


def load_patch(text: str) -> Patch:
    """Load the context manager factory named by "path/to/file.py:name".

    The file's directory is added to `sys.path`, so the file can import its siblings.

    Raises:
        ValueError: the file does not exist, cannot be imported, or does not define the name.
    """
    path_text, colon, name = text.rpartition(":")
    path = Path(path_text)
    if not colon or not path.is_file():
        raise ValueError(f"invalid patch {text!r}: expected path/to/file.py:name of an existing file")
    if str(path.parent) not in sys.path:
        sys.path.insert(0, str(path.parent))
    spec = importlib.util.spec_from_file_location(path.stem, path)
    if spec is None or spec.loader is None:
        raise ValueError(f"cannot import {path}")
    module = importlib.util.module_from_spec(spec)
    spec.loader.exec_module(module)
    patch: Patch | None = getattr(module, name, None)
    if patch is None:
        raise ValueError(f"{path} does not define {name!r}")
    return patch


def _init_worker() -> None:
    signal.signal(signal.SIGINT, signal.SIG_IGN)  # the parent handles Ctrl-C


def _simulate_patched(task: tuple[int, str | None]) -> Result:
    seed, patch = task
    with load_patch(patch)() if patch is not None else contextlib.nullcontext():
        try:
            return simulate(seed)
        except Exception as error:
            raise RuntimeError(f"seed {seed} raised {error!r}") from error


def run_batch(
    seeds: Iterable[int], *, jobs: int | None = None, patch: str | None = None
) -> Generator[Result, None, None]:
    """Simulate seeds in parallel and yield their results. Closing the iterator cancels the remaining runs.

    Args:
        jobs: the number of worker processes; None for one per core, 1 to run in this process.
        patch: a patch to apply around each run, in the format of `load_patch`.
    """
    jobs = jobs or os.cpu_count() or 1
    tasks = ((seed, patch) for seed in seeds)
    if jobs == 1:
        yield from map(_simulate_patched, tasks)
        return
    context = multiprocessing.get_context("spawn")
    pool: Pool = context.Pool(jobs, _init_worker, maxtasksperchild=SEEDS_PER_PROCESS)
    try:
        yield from pool.imap_unordered(_simulate_patched, tasks)
    finally:
        pool.terminate()
        pool.join()
