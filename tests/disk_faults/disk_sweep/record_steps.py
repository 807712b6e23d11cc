"""Runs a replica of any release, and saves its data directory after each sync, rename and removal.

Usage: record_steps.py DATA_DIR COPIES_DIR SERVER_ARGUMENTS...

Each numbered copy is what a SIGKILL at that moment would leave. The release comes from PYTHONPATH.
"""

import itertools
import os
import runpy
import shutil
import sys
import threading
from collections.abc import Callable
from pathlib import Path
from typing import Any


def main() -> None:
    data_dir, copies = Path(sys.argv.pop(1)), Path(sys.argv.pop(1))
    numbers, rename = itertools.count(), os.rename
    lock = threading.Lock()  # no other thread changes the directory during a copy

    def recorded(operation: Callable[..., Any], *, is_step: bool) -> Callable[..., Any]:
        def run(*arguments: Any, **options: Any) -> Any:
            with lock:
                result = operation(*arguments, **options)
                if is_step:
                    shutil.copytree(data_dir, copies / "partial")
                    rename(copies / "partial", copies / f"step-{next(numbers):04}")
                return result

        return run

    for name in ("fsync", "fdatasync", "replace", "unlink", "pwrite"):
        if hasattr(os, name):
            setattr(os, name, recorded(getattr(os, name), is_step=name != "pwrite"))
    runpy.run_module("raftcoord.server", run_name="__main__")


if __name__ == "__main__":
    main()
