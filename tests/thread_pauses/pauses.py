"""Pauses threads at random inside the package, as a busy machine would, so that races between threads show.

A seed decides at which of its calls each thread pauses, and for how long. The operating system still
schedules the threads, so a seed repeats a failure often, but not always.
"""

import random
import sys
import threading
import time
from concurrent.futures import Future

from raftcoord.brokers import prefetch
from raftcoord.celery import waiting

# The packages in which the application's threads share state with the loop thread.
SHARED = tuple(f"raftcoord.{name}" for name in ("brokers", "celery", "client", "dramatiq", "objects", "sync"))
LOOP_PAUSE_S_MAX = 0.01
PAUSE_S_MAX = 0.1  # an application thread must sometimes miss a whole round trip of the loop thread
RATE = 0.001  # for most functions
# Each seed pauses often in a few functions. That finds a narrow race sooner than a higher rate everywhere.
FOCUS_SHARE, FOCUS_RATE = 0.05, 0.05


class _ThreadState(threading.local):
    dice = None
    rate_min = 0


_thread = _ThreadState()


def pause_often():
    """Make this thread pause often in every function. That is affordable if no other thread waits for it."""
    _thread.rate_min = FOCUS_RATE


def install(seed):
    """Make this thread and all later ones pause. Call this before the first client starts."""
    rates = {}

    def rate_of(frame):
        module = frame.f_globals.get("__name__", "")
        if not module.startswith(SHARED):
            return 0
        is_focus = random.Random(f"{seed} {module} {frame.f_code.co_qualname}").random() < FOCUS_SHARE
        return FOCUS_RATE if is_focus else RATE

    def pause_sometimes(frame, event, argument, is_finalizing=sys.is_finalizing):
        if is_finalizing():  # the modules' globals are gone
            return
        if (rate := rates.get(frame.f_code)) is None:
            rate = rates[frame.f_code] = rate_of(frame)
        if not rate or event == "c_call":
            return
        if _thread.dice is None:
            name = threading.current_thread().name
            _thread.dice = random.Random(f"{seed} {name}")
            _thread.pause_s_max = LOOP_PAUSE_S_MAX if name == "raftcoord-loop" else PAUSE_S_MAX
        if _thread.dice.random() < max(rate, _thread.rate_min):
            time.sleep(_thread.dice.random() ** 3 * _thread.pause_s_max)

    sys.setswitchinterval(1e-5)
    threading.setprofile(pause_sometimes)
    sys.setprofile(pause_sometimes)


def read_prefetch_limit_twice():
    """The claim loop reads its free slots again for the request, when Celery may have lowered the limit."""
    claim_many = prefetch.claim_many

    def claim_again(group, sources, count, *arguments, **keywords):
        prefetcher = sys._getframe(1).f_locals["self"]
        return claim_many(group, sources, prefetcher._free_slots(), *arguments, **keywords)

    prefetch.claim_many = claim_again


def register_watch_late():
    """A result's watch is registered after it has started, so another thread may drop its update."""

    def watch(self, task_id, *, is_time_sliced):
        self._wanted.pop(task_id, None)
        if task_id not in self._watches:
            variable = self.backend.variable(self.backend.get_key_for_task(task_id))
            handle: Future[None] = Future()
            loop = self._watch_loop(task_id, handle, variable, is_time_sliced=is_time_sliced)
            watch = waiting.submit_background(loop)
            handle.add_done_callback(lambda _: watch.cancel())
            self._watches[task_id] = handle

    waiting.ResultConsumer._watch = watch


def cancel_awaited_watch():
    """An `AsyncResult` that is cleaned up cancels its task's watch, even if a wait has begun meanwhile."""
    waiting.ResultConsumer.cancel_for = waiting.ResultConsumer._unwatch


BROKEN_VARIANTS = {
    variant.__name__: variant
    for variant in (read_prefetch_limit_twice, register_watch_late, cancel_awaited_watch)
}
