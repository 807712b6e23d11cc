"""Deletes an ephemeral variable whose owner has given it up, but could not delete it at once.

The client drops a write that times out before it is sent. A session can outlive that outage, and would then
keep the variable for as long as the process runs.
"""

import asyncio

from raftcoord.client.background import RETRYABLE_ERRORS, BackgroundRetry, restarts
from raftcoord.client.handle import Handle
from raftcoord.client.process.logs import get_logger
from raftcoord.objects.variable.operations import Delete
from raftcoord.protocol.errors import AccessDenied, ClientClosed, OutcomeUnknown, RaftcoordError

logger = get_logger(__name__)


def is_worth_retrying(error: RaftcoordError) -> bool:
    """Whether a delete that has failed with `error` may succeed later in the same session."""
    is_final = isinstance(error, ClientClosed | AccessDenied)  # revoking a permission ends the session
    return not is_final and isinstance(error, (*RETRYABLE_ERRORS, OutcomeUnknown))


def delete_in_background(handle: Handle, revision: int = 0) -> None:
    """Delete the variable with the name of `handle`, retrying until the session ends.

    Args:
        revision: delete only this revision. 0 matches any, so the name must never be used again.
    """
    if not handle._client.closed:
        handle._client.core.background.start(_delete(handle, revision))


@restarts
async def _delete(handle: Handle, revision: int) -> None:
    session, retry = handle._client.core.session, BackgroundRetry(handle._what, handle._client.rng)
    while True:
        try:
            await handle._call(Delete(handle._key, revision), None)
        except RaftcoordError as error:
            if session.lost or not session.id or not is_worth_retrying(error):
                logger.info("variable_not_deleted object=%s error=%r", handle._what, error)
                return
            await asyncio.tasks.sleep(retry.next_delay_s(error))
        else:
            retry.reset()
            return
