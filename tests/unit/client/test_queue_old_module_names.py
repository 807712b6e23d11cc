"""Releases up to 0.3.0 stored the queue's classes under the names of their defining modules."""

import pickle

import pytest

import raftcoord
from raftcoord import aio


@pytest.mark.parametrize(
    ("module", "kind"),
    [
        ("handle", aio.Queue),
        ("group_handle", aio.QueueGroup),
        ("options_handle", raftcoord.InconsistentOptions),
        ("sync", raftcoord.Queue),
        ("sync", raftcoord.QueueGroup),
    ],
)
def test_old_pickle_finds_queue_class(module: str, kind: type) -> None:
    assert pickle.loads(f"craftcoord.objects.queue.{module}\n{kind.__name__}\n.".encode()) is kind  # noqa: S301
