"""Creates the event loop of the synchronous API: uvloop, except on Windows."""

from __future__ import annotations

import asyncio
import sys

from raftcoord.runtime.standard_streams import reserve_standard_descriptors

if sys.platform == "win32":
    from asyncio import new_event_loop as _new_event_loop
else:
    from uvloop import new_event_loop as _new_event_loop


def new_event_loop() -> asyncio.AbstractEventLoop:
    """Return a new event loop that does not use the descriptor of a closed standard stream."""
    reserve_standard_descriptors()
    return _new_event_loop()
