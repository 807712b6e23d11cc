"""Creates the event loop of the synchronous API: uvloop, except on Windows."""

import asyncio
import selectors
import sys

from raftcoord.runtime.standard_streams import reserve_standard_descriptors

if sys.platform != "win32":
    import uvloop


def new_event_loop() -> tuple[asyncio.AbstractEventLoop, int]:
    """Return a new event loop, and the descriptor of its epoll set or kqueue, or -1 if it has none.

    A forked child must drop that descriptor. The loop never uses the descriptor of a closed standard stream.
    """
    reserve_standard_descriptors()
    if sys.platform == "win32":
        return asyncio.new_event_loop(), -1
    else:  # noqa: RET505 - mypy needs it to skip uvloop on Windows
        backend_id = getattr(uvloop.Loop, "_get_backend_id", None)
        if backend_id is not None:
            loop = uvloop.Loop()
            return loop, backend_id(loop)
        # That method is private. Without it, fork safety needs asyncio's slower loop.
        selector = selectors.DefaultSelector()
        return asyncio.SelectorEventLoop(selector), selector.fileno() if hasattr(selector, "fileno") else -1
