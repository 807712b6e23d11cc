"""Hides the parts of a user's environment that would change a test's result, also from subprocesses."""

import contextlib
import functools
import os
import re
import shutil
import sys
import tempfile
from typing import Final

import pytest

# Settings of raftcoord and of the libraries under test, proxies, and overrides of the terminal's properties.
HIDDEN: Final = re.compile(
    r"RAFTCOORD_(?!TEST_).*|CELERY_.*|DASK_.*|(?i:(http|https|all|no)_proxy)"
    r"|COLUMNS|LINES|NO_COLOR|FORCE_COLOR|TTY_COMPATIBLE|TTY_INTERACTIVE"
)
DONE: Final = "RAFTCOORD_TEST_NEUTRAL"
OPEN_FILES_MIN: Final = 4096  # the default is 1,024 on most Linux systems, and 256 on macOS


def neutralize_environment(config: pytest.Config) -> None:
    if DONE in os.environ:
        return  # an xdist worker or a chaos run inherits the result, and the settings made since
    os.environ[DONE] = "1"
    for name in filter(HIDDEN.fullmatch, list(os.environ)):
        del os.environ[name]
    _use_private_temporary_directory(config)
    if sys.platform != "win32":
        _raise_file_limit()


def _use_private_temporary_directory(config: pytest.Config) -> None:
    """Hide a running `raftcoord up`, which clients find through the temporary directory."""
    os.environ.setdefault("PYTEST_DEBUG_TEMPROOT", tempfile.gettempdir())  # `tmp_path` outlives the run
    directory = tempfile.mkdtemp(prefix="rc")  # short, because the path of a Unix socket is limited
    os.chmod(directory, 0o1777)  # some tests switch users
    tempfile.tempdir = os.environ["TMPDIR"] = directory
    config.add_cleanup(functools.partial(shutil.rmtree, directory, ignore_errors=True))


def _raise_file_limit() -> None:
    import resource

    soft, hard = resource.getrlimit(resource.RLIMIT_NOFILE)
    if 0 <= soft < OPEN_FILES_MIN:  # RLIM_INFINITY is negative on Linux
        wanted = min(hard, OPEN_FILES_MIN) if hard >= 0 else OPEN_FILES_MIN
        with contextlib.suppress(OSError, ValueError):
            resource.setrlimit(resource.RLIMIT_NOFILE, (wanted, hard))
