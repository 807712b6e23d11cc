"""Prevent a cache stampede: one client computes an expensive result, and all share it for an hour.

Prints:
    computing
    42
    42
"""

from raftcoord import Client, Lock, Variable

client = Client()  # connects to your cluster, or starts a private one
shared = Variable("answer")


def answer() -> int:
    """Return the cached result. On a miss, one client computes it while the others wait."""
    result = shared.get(default=None)
    if result is None:
        with Lock("answer"):
            result = shared.get(default=None)  # another client may have computed it meanwhile
            if result is None:
                print("computing")
                result = 42
                shared.set(result, ttl="1h")
    return int(result)


shared.delete()  # reset state from an earlier run
print(answer())
print(answer())
