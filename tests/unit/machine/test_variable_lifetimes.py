"""Kept lifetimes of variables in transactions, and during the cleanup of their owner's session."""

import pytest

from raftcoord.machine.session_cleanup import RELEASED_PER_BATCH_MAX
from raftcoord.objects.store.operations import CommitInOrder, CommitWithUpdate, commit_type
from raftcoord.objects.variable.operations import Add, Get, Set, Update
from raftcoord.protocol.errors import Code
from raftcoord.protocol.requests import version_needed
from tests.support.machine_replica import harness_at

ONE, TWO = b"\x01", b"\x02"


def test_update_needs_cluster_version_10_also_in_a_transaction():
    changes = [Set(b"a", ONE), Update(b"b", 1, ONE)]
    assert (
        version_needed(changes[1]) == version_needed(commit_type(changes, CommitInOrder)([], changes)) == 10
    )


def test_outdated_update_rejects_its_whole_transaction():
    store = harness_at()
    client = store.open()
    _, revision = client.send(Set(b"a", ONE))
    commit = CommitWithUpdate([], [Set(b"b", ONE), Update(b"a", revision - 1, TWO)])
    assert client.send(commit) == (Code.CONFLICT, [1, [ONE, revision]])
    assert store.ask(Get(b"b", wait=False))[0] == Code.UNSET


@pytest.mark.parametrize("restores", [False, True])
@pytest.mark.parametrize(
    "write",
    [
        lambda revision: Add(b"0", ONE),
        lambda revision: Update(b"0", revision, TWO),
        lambda revision: CommitWithUpdate([], [Update(b"0", revision, TWO)]),
    ],
)
def test_variable_that_is_updated_during_session_cleanup_is_still_deleted(write, restores):
    store = harness_at()
    owner, other = store.open(), store.open()
    count = 3 * RELEASED_PER_BATCH_MAX
    revisions = [owner.send(Set(b"%d" % number, ONE, ephemeral=True))[1] for number in range(count)]
    store.expire(owner)
    if restores:
        store.restore()
    assert other.send(write(revisions[0]))[0] == Code.OK  # the oldest variables are released last
    assert store.ask(Get(b"0", wait=False))[0] == Code.UNSET
    assert store.ask(Get(b"1", wait=False))[0] == Code.OK
    store.let_pass(1)
    assert not store.machine.kind("variables").table
