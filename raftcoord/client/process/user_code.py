"""Runs user code, such as callbacks and log handlers, in order and away from the loop thread."""

import threading
from collections import deque
from collections.abc import Callable

from raftcoord.client.process import forking, green


class SerialRunner:
    """Runs functions in order on a daemon thread, which starts with the first function.

    Under gevent, a greenlet of the main thread runs them, because the application's locks and sockets belong
    to that thread's hub. The functions must not raise.
    """

    def __init__(self, thread_name: str) -> None:
        self._thread_name = thread_name
        self._generation = forking.current_generation()
        self._for_thread = green.native_queue()  # None stops the thread
        self._thread: threading.Thread | None = None
        self.is_stopped = False
        self._for_greenlet: deque[Callable[[], object]] = deque()
        self._has_greenlet = False

    def put(self, function: Callable[[], object]) -> None:
        """Schedule a function. Call this on the loop thread.

        Raises:
            RuntimeError: the thread cannot start. The function stays scheduled, and the next `put` retries.
        """
        if green.notifies_greenlet():
            self._for_greenlet.append(function)
            green.notify(self._start_greenlet)
            return
        self._for_thread.put(function)
        if self._thread is None and not self.is_stopped:
            thread = green.native_thread(self._run_in_thread, self._thread_name)
            thread.start()
            self._thread = thread

    def stop(self) -> None:
        """End the thread once it has run the functions that were scheduled so far."""
        self.is_stopped = True
        self._for_thread.put(None)

    def finish(self, timeout_s: float) -> None:
        """At exit, wait for the thread to end, and run the remaining functions here."""
        self.stop()
        if self._thread is not None:
            self._thread.join(timeout_s)
        if self._thread is None or not self._thread.is_alive():
            self.stop()
            self._run_in_thread()
        self._run_in_greenlet()

    def _run_in_thread(self) -> None:
        while (function := self._for_thread.get()) is not None:
            function()

    def _start_greenlet(self) -> None:
        if not self._has_greenlet:
            self._has_greenlet = True
            try:
                self._run_in_greenlet()
            finally:
                self._has_greenlet = False

    def _run_in_greenlet(self) -> None:
        # A greenlet survives a fork, but the child must not repeat the parent's work.
        while self._for_greenlet and self._generation == forking.current_generation():
            self._for_greenlet.popleft()()
