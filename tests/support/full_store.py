"""Fills the store of the `small_cluster` fixture."""

import contextlib

from raftcoord import Event, StoreFull, Variable
from tests.support.waiting import eventually

STORE_BYTES_MAX = 1_000_000


@contextlib.contextmanager
def full_store(client, *, is_overfull=False):
    """Keep the store over its quota. With `is_overfull`, the reserve is exhausted too."""
    ballast = [Variable(f"ballast/{number}", client=client) for number in range(2)]
    probe = Variable("probe", client=client)

    def rejects(write):
        try:
            write()
        except StoreFull:
            return True
        return False

    def fill(transaction):
        for variable in ballast:
            transaction.set(variable, bytes(int(STORE_BYTES_MAX * (0.65 if is_overfull else 0.51))))

    client.transact(fill)
    assert eventually(
        lambda: rejects(Event("probe", client=client).set if is_overfull else lambda: probe.set(0))
    )
    try:
        yield
    finally:
        for variable in ballast:
            variable.delete()
        assert eventually(lambda: not rejects(lambda: probe.set(0)))
