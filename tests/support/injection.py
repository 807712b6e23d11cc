"""Makes one call from a chosen function raise, as a bug would, and tries each such call in turn."""

import inspect
import sys

from tests.support.background_work import PACKAGE

_PACKAGE = str(PACKAGE)
_NEVER_FAIL = ("__del__", "report_unexpected", "surviving")


class Planted(Exception):
    """An exception that no code in the package expects."""


class Injection:
    """Raises `Planted` once, at the first call site in `functions` that no earlier run has tried.

    Args:
        functions: qualified names, such as `Scheduler._step`.
        tried: the call sites of the earlier runs. The new one is added.
    """

    def __init__(self, functions, tried):
        self._functions, self._tried = functions, tried
        self.site = None

    def arm(self):
        """Watch the calls of this thread. Python removes a profiler that raises."""
        sys.setprofile(self._on_event)

    def disarm(self):
        sys.setprofile(None)

    def _on_event(self, frame, event, argument):
        if event != "call" or (caller := frame.f_back) is None:
            return
        if caller.f_code.co_qualname.replace(".<locals>", "") not in self._functions:
            return
        code = frame.f_code
        is_entry = frame.f_lineno <= code.co_firstlineno  # otherwise a coroutine is resuming
        is_ours = code.co_filename.startswith(_PACKAGE) or code.co_name == "sleep"
        site = f"{caller.f_code.co_qualname}, line {caller.f_lineno}, calling {code.co_qualname}"
        if is_entry and is_ours and code.co_name not in _NEVER_FAIL and site not in self._tried:
            if any(map(inspect.iscoroutine, frame.f_locals.values())):  # it would never be awaited
                return
            self._tried.append(site)
            self.site = site
            raise Planted(site)


def each_injection(functions):
    """Yield injections until one finds no new call site. The caller runs its workload with each."""
    tried = []
    while True:
        yield (injection := Injection(functions, tried))
        if injection.site is None:
            break
    missed = [
        name
        for name in functions
        if not any(site.replace(".<locals>", "").startswith(f"{name},") for site in tried)
    ]
    assert not missed, f"the workload does not reach {missed}"
