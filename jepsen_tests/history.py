"""The history of a run: timestamped invocations and completions. README.md documents the format.

Each client process appends to its own file, so a killed client leaves its open invocations behind. `merge`
combines these files and the fault events in time order.

Invariants:
  1. An `invoke` is written before the call is made.
  2. A call with an unknown outcome completes with `info` or not at all, never with `fail`.
  3. A process has one call in flight. After an `info`, its worker continues under a new process number.
"""

import json
import os
import sys
import time
from collections.abc import Iterable, Iterator
from dataclasses import dataclass
from pathlib import Path
from typing import Any, Final

from raftcoord.testing.linearizability import UNKNOWN, Operation
from simulator.records import Outcome, Record

HISTORY: Final = "history.jsonl"
NEMESIS: Final = "nemesis"
FINAL: Final = "final"  # suffix of the final client's name
HTTP: Final = "http"  # suffix of an HTTP client's name
THREADS_MAX: Final = 100_000  # a worker's process numbers are all equal modulo this
REFUSED: Final = "Refused"  # prefix of the error recorded for a negative response
_OUTCOMES: Final = {"ok": Outcome.OK, "fail": Outcome.FAILED, "info": Outcome.UNKNOWN}

Event = dict[str, Any]
# Events share their field names and short strings, which halves the memory of a long history.
_DECODER: Final = json.JSONDecoder(
    object_pairs_hook=lambda pairs: {
        sys.intern(name): sys.intern(value) if isinstance(value, str) else value for name, value in pairs
    }
)


class IncompleteHistory(Exception):
    """A history lacks events. No verdict on it can be trusted: the gap may hide a violation, or fake one."""


class Recorder:
    """Appends events to a history file.

    Attributes:
        start_ns: the run's start time on the monotonic clock, which all of its processes share.
    """

    def __init__(self, path: Path) -> None:
        self.start_ns = 0
        self._descriptor = os.open(path, os.O_WRONLY | os.O_CREAT | os.O_APPEND | os.O_CLOEXEC, 0o644)

    def write(self, **event: Any) -> int:
        """Timestamp an event and write it unbuffered. Return the timestamp in nanoseconds."""
        event["time"] = time.monotonic_ns() - self.start_ns
        os.write(self._descriptor, (json.dumps(event, separators=(",", ":")) + "\n").encode())
        return int(event["time"])

    def close(self) -> None:
        os.close(self._descriptor)


@dataclass(slots=True, kw_only=True)
class Call:
    """An invocation paired with its completion. Times are in nanoseconds since the run started.

    Attributes:
        client: the client process, whose workers share one session.
        type: "ok", "fail" or "info".
        result: the value recorded with the completion.
        returned_at: when the response arrived, or None if the outcome is unknown.
        session: the client's session at the completion.
        session_before: the client's session at the invocation.
        ended_at: when the client moved on, with or without a response; None if it was killed.
        is_retried: an HTTP client resent the call after an attempt that may have taken effect.
    """

    process: int
    client: str
    f: str
    key: str
    value: Any
    called_at: int
    type: str = "info"
    result: Any = None
    returned_at: int | None = None
    session: int | None = None
    error: str | None = None
    session_before: int | None = None
    ended_at: int | None = None
    is_retried: bool = False

    @property
    def is_final(self) -> bool:
        """Whether the final client made the call, after all faults and all other sessions had ended."""
        return self.client.endswith(f":{FINAL}")

    @property
    def is_http(self) -> bool:
        """Whether the call went through an HTTP gateway."""
        return self.client.endswith(f":{HTTP}")

    @property
    def is_refused(self) -> bool:
        """Whether the call got a negative response, which is an observation of the state."""
        return self.type == "fail" and (self.error or "").startswith(REFUSED)

    @property
    def was_not_ready(self) -> bool:
        """Whether the call timed out with an error that reports its object's state, unlike `NoAnswer`."""
        return self.type == "fail" and (self.error or "").startswith("CallTimeout:")

    def to_operation(self, operation_input: Any, output: Any = None) -> Operation:
        """Convert the call to an operation for the linearizability checker.

        Args:
            output: the result in the model's terms. Ignored if the outcome is unknown.
        """
        if self.type == "info" or self.returned_at is None:
            return Operation(
                client=self.process, call_at=self.called_at / 1e9, input=operation_input, output=UNKNOWN
            )
        return Operation(
            client=self.process,
            call_at=self.called_at / 1e9,
            return_at=self.returned_at / 1e9,
            input=operation_input,
            output=output,
        )

    def to_record(self, argument: Any = None, result: Any = None) -> Record:
        """Convert the call to a record for the `raftcoord.testing` checkers. A refusal becomes False."""
        return Record(
            client=self.client,
            incarnation=0,  # a restarted client process gets a new name
            thread=self.process % THREADS_MAX,
            kind=self.f,
            name=self.key,
            argument=argument,
            call_at=self.called_at / 1e9,
            session=self.session,
            return_at=float("inf") if self.returned_at is None else self.returned_at / 1e9,
            outcome=Outcome.OK if self.is_refused else _OUTCOMES[self.type],
            result=False if self.is_refused else result,
        )


def read_events(path: Path) -> Iterator[Event]:
    """Yield the events in a process's own file, dropping a partial last line left by a killed process."""
    with path.open(encoding="utf-8") as file:
        for line in file:
            if line.endswith("\n"):
                yield _DECODER.decode(line)


def read_history(path: Path) -> list[Event]:
    """Return the events of a merged history. Blank lines and a byte order mark are ignored.

    Raises:
        IncompleteHistory: the last line is cut off, or the events' numbers have a gap.
        ValueError: a line is not JSON.
    """
    events: list[Event] = []
    with path.open(encoding="utf-8-sig") as file:
        for number, line in enumerate(file, start=1):
            if not line.strip():
                continue
            try:
                event = _DECODER.decode(line)
            except ValueError as error:
                if not line.endswith("\n"):
                    raise IncompleteHistory(f"it ends in the middle of line {number}") from None
                raise ValueError(f"line {number} is not JSON") from error
            if "index" in event and event["index"] != len(events):
                raise IncompleteHistory(f"line {number} has event {event['index']} instead of {len(events)}")
            events.append(event)
    return events


def merge(parts: Iterable[Path], target: Path) -> None:
    """Merge the events of `parts` into `target` in time order, and number them."""
    events = sorted((event for part in parts for event in read_events(part)), key=lambda event: event["time"])
    with target.open("w", encoding="utf-8") as file:
        for index, event in enumerate(events):
            file.write(json.dumps({"index": index, **event}, separators=(",", ":")) + "\n")


def calls_of(events: Iterable[Event]) -> list[Call]:
    """Return the client calls in a history, in invocation order. Fault events are skipped."""
    calls: list[Call] = []
    open_calls: dict[int, Call] = {}
    for event in events:
        process = event["process"]
        if process == NEMESIS:
            continue
        if event["type"] == "invoke":
            call = Call(
                process=process,
                client=event.get("client", str(process)),
                f=event["f"],
                key=event["key"],
                value=event["value"],
                called_at=event["time"],
                session_before=event.get("session"),
            )
            calls.append(call)
            open_calls[process] = call
            continue
        call = open_calls.pop(process)
        call.type, call.result = event["type"], event["value"]
        call.session, call.error = event.get("session"), event.get("error")
        call.ended_at, call.is_retried = event["time"], event.get("retried", False)
        if call.type != "info":
            call.returned_at = event["time"]
    return calls
