"""`LocalClusterError`, in its own module so that the CLI can handle it without importing `LocalCluster`."""

from raftcoord.protocol.errors import RaftcoordError
from raftcoord.protocol.public import public


@public("raftcoord")
class LocalClusterError(RaftcoordError, RuntimeError):
    """A local replica failed to start or exited unexpectedly, or the cluster cannot be used this way.

    Cause: The message gives the reason, and the last lines of the replica's log.

    Cure: Fix the reported problem, and create a new `LocalCluster`.
    """
