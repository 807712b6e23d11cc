"""Retries a worker's own calls until the cluster is available again.

Never pass user code to `keep_trying`. Its raftcoord errors look like an outage, such as the timeout of a wait
for a variable that nothing sets, and it may have side effects.
"""

import time
from collections.abc import Callable
from typing import Final, TypeVar

from raftcoord.client.fencing import FencedLockLost
from raftcoord.client.process.logs import get_logger
from raftcoord.protocol.errors import ClientClosed, Indeterminate, NotApplied, RaftcoordError

logger = get_logger(__name__)

OUTAGES: Final = (NotApplied, Indeterminate)
RETRY_S: Final = 0.25
_RETRY_S_MAX: Final = 2.0
_CAUSES_MAX: Final = 10  # the depth to which an error's causes are followed

_T = TypeVar("_T")


def keep_trying(call: Callable[[], _T], errors: tuple[type[RaftcoordError], ...] = OUTAGES) -> _T:
    """Call a function until it raises none of `errors`, however they are wrapped. Other errors propagate."""
    pause_s = RETRY_S
    while True:
        try:
            return call()
        except Exception as error:
            cause = _raftcoord_cause(error)
            if not isinstance(cause, errors) or isinstance(cause, ClientClosed | FencedLockLost):
                raise
            logger.warning("job_will_retry error=%r", error)
        time.sleep(pause_s)
        pause_s = min(2 * pause_s, _RETRY_S_MAX)


def _raftcoord_cause(error: BaseException | None) -> RaftcoordError | None:
    # `__context__` is no cause: a task may publish while it handles a timeout of its own.
    for _ in range(_CAUSES_MAX):
        if error is None or isinstance(error, RaftcoordError):
            return error
        error = error.__cause__
    return None
