"""What users' tests need: pytest fixtures, fault injection and checkers. Not imported in production.

The public names are imported lazily, because every pytest run imports this package for its plugin.
"""

import importlib
from typing import TYPE_CHECKING, Any

if TYPE_CHECKING:
    from raftcoord.testing.linearizability import UNKNOWN, Model, Operation, Result, Verdict, check
    from raftcoord.testing.models import CompareAndSet, Read, Register, Write
    from raftcoord.testing.recorder import Recorder

__all__ = ["UNKNOWN", "Model", "Operation", "Recorder", "Result", "Verdict", "check"]
__all__ += ["CompareAndSet", "Read", "Register", "Write"]

if not TYPE_CHECKING:  # otherwise type checkers would accept any attribute

    def __getattr__(name: str) -> Any:
        for home in ("linearizability", "recorder", "models") if name in __all__ else ():
            if hasattr(module := importlib.import_module(f"{__name__}.{home}"), name):
                return getattr(module, name)
        raise AttributeError(f"module {__name__!r} has no attribute {name!r}")
