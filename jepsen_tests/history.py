"""The history of a run: what clients asked, what they were told, and when. README.md documents the format.

Each client process appends to a file of its own, so that a killed client leaves what it had begun. `merge`
puts these files and the faults into one, in the order of time.

Invariants:
  1. An `invoke` is written before its call is made.
  2. A call whose outcome its client cannot know ends with `info`, or not at all. It is never `fail`.
  3. A process makes one call at a time. After an `info` its thread goes on under another number.
"""

from __future__ import annotations

import json
import os
import time
from collections.abc import Iterable, Iterator
from dataclasses import dataclass
from pathlib import Path
from typing import Any, Final

from raftcoord.testing.linearizability import UNKNOWN, Operation
from raftcoord.testing.simulation.records import Outcome, Record

HISTORY: Final = "history.jsonl"
NEMESIS: Final = "nemesis"
FINAL: Final = "final"  # ends the name of the client that reads what is left
THREADS_MAX: Final = 100_000  # a thread of calls has this number modulo that, whatever process it is now
REFUSED: Final = "Refused"  # begins the error of a call whose answer was no
_OUTCOMES: Final = {"ok": Outcome.OK, "fail": Outcome.FAILED, "info": Outcome.UNKNOWN}

Event = dict[str, Any]


class Recorder:
    """Appends events to a file.

    Attributes:
        start_ns: the monotonic time at which the run began; all processes of a run share it.
    """

    def __init__(self, path: Path) -> None:
        self.start_ns = 0
        self._descriptor = os.open(path, os.O_WRONLY | os.O_CREAT | os.O_APPEND | os.O_CLOEXEC, 0o644)

    def write(self, **event: Any) -> int:
        """Write an event now, without a buffer; return its time in nanoseconds."""
        event["time"] = time.monotonic_ns() - self.start_ns
        os.write(self._descriptor, (json.dumps(event, separators=(",", ":")) + "\n").encode())
        return int(event["time"])

    def close(self) -> None:
        os.close(self._descriptor)


@dataclass(slots=True, kw_only=True)
class Call:
    """One call, as its client saw it. Times are nanoseconds; `answered_at` is None if no answer came.

    Attributes:
        client: the client process, which shares a session among its threads.
        type: "ok", "fail" or "info".
        answer: the value of an `ok`.
        session: the session that the client had when the call ended.
        session_before: the one that it had when the call began.
        ended_at: when the client went on, with an answer or without.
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

    @property
    def is_final(self) -> bool:
        """Whether it was made after all faults were healed and all other sessions had ended."""
        return self.client.endswith(f":{FINAL}")

    @property
    def is_refused(self) -> bool:
        """Whether the answer was no, which tells something."""
        return self.type == "fail" and (self.error or "").startswith(REFUSED)

    def to_operation(self, operation_input: Any, output: Any = None) -> Operation:
        """Return the call as the search for an order takes it.

        Args:
            answer: what the model calls the answer.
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
        """Return the call as the checks of `raftcoord.testing` take it; the answer no is the result False."""
        return Record(
            client=self.client,
            incarnation=0,  # a client process that is started again has a new name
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
    """Yield the events of a file; a last line that a killed process left unfinished is dropped."""
    with path.open(encoding="utf-8") as file:
        for line in file:
            if line.endswith("\n"):
                yield json.loads(line)


def merge(parts: Iterable[Path], target: Path) -> None:
    """Write the events of all files into one, in the order of time, and number them."""
    events = sorted((event for part in parts for event in read_events(part)), key=lambda event: event["time"])
    with target.open("w", encoding="utf-8") as file:
        for index, event in enumerate(events):
            file.write(json.dumps({"index": index, **event}, separators=(",", ":")) + "\n")


def calls_of(events: Iterable[Event]) -> list[Call]:
    """Return the calls of a history in the order in which they were made, without the faults."""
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
        call.ended_at = event["time"]
        if call.type != "info":
            call.returned_at = event["time"]
    return calls
