"""Event trace of a run, formatted as one line per event.

Tracing is slow, so a failing scenario is run a second time to get its trace.
"""

from collections import deque
from collections.abc import Callable
from typing import Any, Final

from raftcoord.peers import messages as m

KEPT_LINES: Final = 400
_SHOWN_KEYS: Final = {
    m.APPEND: ("prevLogIdx", "prevLogTerm", "commit_index"),
    m.APPEND_REPLY: ("next_node_idx", "reset", "success"),
    m.VOTE_REQUEST: ("last_log_index", "last_log_term", "transfer"),
    m.PRE_VOTE: ("term", "last_log_index", "last_log_term"),
    m.PRE_VOTE_REPLY: ("term", "granted"),
    m.SNAPSHOT_CHUNK: ("index", "index_term", "offset", "size_bytes"),
    m.SNAPSHOT_REPLY: ("index", "offset", "next_index"),
}


class Trace:
    """Prints or buffers events. Pass `record` to a `CheckedWorld` as its `on_event`.

    Args:
        show: called with each line immediately, e.g. `print`. If None, the last `KEPT_LINES` events are
            buffered instead.
    """

    def __init__(self, show: Callable[[str], object] | None = None) -> None:
        self._show = show
        self._events: deque[tuple[float, str, Any]] = deque(maxlen=KEPT_LINES)

    def __repr__(self) -> str:
        return f"<Trace kept={len(self._events)}>"

    def record(self, time_s: float, source: str, event: Any) -> None:
        """Show or buffer one event."""
        if self._show is not None:
            self._show(_format_line(time_s, source, event))
        else:
            # Senders mutate messages, so copy the message now and format it later.
            self._events.append((time_s, source, dict(event) if isinstance(event, dict) else event))

    def lines(self, count: int = KEPT_LINES) -> list[str]:
        """Return the last `count` buffered events as lines."""
        return [_format_line(*event) for event in list(self._events)[-count:]]


def _format_line(time_s: float, source: str, event: Any) -> str:
    text = _format_message(event) if isinstance(event, dict) and "body" in event else f"{event}"
    return f"{time_s:12.6f}  {source:<9} {text}"


def _format_message(envelope: m.Envelope) -> str:
    body = envelope["body"]
    kind = body["type"]
    fields = " ".join(f"{key}={body[key]}" for key in _SHOWN_KEYS.get(kind, ()) if key in body)
    entries = body.get("entries")
    if entries:
        fields += f" entries={entries[0][1]}..{entries[-1][1]}"
    return f"{kind} term={envelope['term']} number={envelope['number']} {fields}"
