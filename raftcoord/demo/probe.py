"""Measures failover time as the longest latency of a continuously writing client."""

import threading
import time
from typing import Final, Self

from raftcoord import Client, Variable

_PAUSE_S: Final = 0.002
_END_WAIT_S: Final = 40.0


class Probe:
    """Writes a variable in a loop on a background thread, and times every call."""

    def __init__(self, address: str) -> None:
        self._client = Client(
            address, name="probe", session_ttl="5s", pause_max=0, token="", set_as_default=False
        )
        self._stop = threading.Event()
        self._changed = threading.Condition()
        self._calls: list[tuple[float, float]] = []  # start and end time of each call
        self._error: Exception | None = None
        self._thread = threading.Thread(target=self._write, name="probe", daemon=True)

    def __enter__(self) -> Self:
        self._client.connect()
        self._thread.start()
        return self

    def __exit__(self, *error: object) -> None:
        self._stop.set()
        self._thread.join(_END_WAIT_S)
        self._client.close()

    def longest_call_s(self, since: float) -> float:
        """Return the longest latency of the calls that ended after `since`, or infinity if a call failed.

        Waits for a call that started after `since` to finish, because the workers may be done before the
        probe's call returns from the failover.
        """
        with self._changed:
            self._changed.wait_for(
                lambda: self._error is not None or (self._calls and self._calls[-1][0] >= since), _END_WAIT_S
            )
            if self._error is not None:
                return float("inf")
            return max((end - start for start, end in self._calls if end >= since), default=float("inf"))

    def _write(self) -> None:
        variable: Variable = Variable("probe", client=self._client)
        count = 0
        try:
            while not self._stop.wait(_PAUSE_S):
                start = time.monotonic()
                variable.set(count)
                with self._changed:
                    self._calls.append((start, time.monotonic()))
                    self._changed.notify_all()
                count += 1
        except Exception as error:
            with self._changed:
                self._error = error
                self._changed.notify_all()
