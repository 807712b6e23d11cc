"""Adapts Python to Wine 8. `.ci/wine-setup` installs this file as `sitecustomize`, so every process runs it.

It avoids a call that aborts the process, and gives processes more time to start: under Wine, every system
call is a round trip to `wineserver`. It changes no timeout of a replica or a client.
"""

import builtins
import os
import sys
from functools import partial
from importlib import _bootstrap

START_S = 240.0

if sys.version_info < (3, 15):  # noqa: UP036  # where conda-forge lacks 3.15 for Windows; no test needs these
    import typing

    builtins.frozendict = type("frozendict", (), {})
    typing.TypeForm, typing.NoExtraItems = type, object()
    sys.set_lazy_imports = sys.set_lazy_imports_filter = lambda _: None  # so every import stays eager
    os.environ["PIP_IGNORE_REQUIRES_PYTHON"] = "1"


def _getppid():
    import psutil

    return psutil.Process().ppid()


def _load_and_adapt(spec, load=_bootstrap._load_unlocked):
    module = load(spec)
    if spec.name == "raftcoord.local.local_cluster":
        module.READY_WAIT_S = START_S
        module.LocalCluster.wait_ready.__defaults__ = (START_S,)
    elif spec.name == "raftcoord.demo.main":
        module.PROGRESS_WAIT_S = START_S
    elif spec.name == "psutil":
        # It takes the lowest PID for the idle process, which has no parent. In Wine, any process can have it.
        module._LOWEST_PID = 0
    elif spec.name == "signal":
        # Wine refuses one of two simultaneous sends as if the socket were full. The other wakes the loop.
        module.set_wakeup_fd = partial(module.set_wakeup_fd, warn_on_full_buffer=False)
    return module


_bootstrap._load_unlocked = _load_and_adapt  # not a finder, because pytest puts its own finder first
os.getppid = _getppid  # Python's own calls PssCaptureSnapshot
