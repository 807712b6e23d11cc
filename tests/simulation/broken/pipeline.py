"""Planted bugs that show only while several batches are in flight."""

from collections.abc import Iterator
from typing import Any

from raftcoord.raft.engine import RaftEngine
from raftcoord.server.proposals.batcher import Batcher
from tests.simulation.broken.registry import patched, variant


@variant
def own_copy_of_later_batches_counted() -> Iterator[None]:
    """The leader counts its own copy of a batch without syncing it if an earlier batch is in flight."""
    propose, sync = RaftEngine.propose, RaftEngine._sync

    def broken_propose(engine: Any, parts: Any, token: object) -> bool:
        engine.is_later = bool(engine._applier.proposed)
        return propose(engine, parts, token)

    def broken_sync(engine: Any) -> None:
        if not (engine.is_ready_leader and getattr(engine, "is_later", False)):
            sync(engine)

    with patched(RaftEngine, propose=broken_propose, _sync=broken_sync):
        yield


@variant
def results_go_to_newest_batch() -> Iterator[None]:
    """Of two in-flight batches with equally many commands, the later gets the results of the earlier."""
    answer = Batcher.deliver_results

    def broken(batcher: Any, batch: Any, results: Any) -> Any:
        for _, later in batcher._engine._applier.proposed.values():
            if len(later.submitted) == len(batch.submitted):
                batch.submitted, later.submitted = later.submitted, batch.submitted
        return answer(batcher, batch, results)

    with patched(Batcher, deliver_results=broken):
        yield


@variant
def later_batches_overtake() -> Iterator[None]:
    """A session's newest queued command takes the next free slot in the in-flight window."""
    try_add = Batcher._try_add

    def broken(batcher: Any, batch: Any, commands: Any) -> int:
        if commands[0].session:
            commands.rotate()
        return try_add(batcher, batch, commands)

    with patched(Batcher, _try_add=broken):
        yield


@variant
def step_down_leaks_window_slots() -> Iterator[None]:
    """Batches that were in flight at step-down still occupy the window in the next leadership."""
    demote = Batcher.demote

    def broken(batcher: Any) -> None:
        in_flight = batcher._in_flight
        demote(batcher)
        batcher._in_flight = in_flight

    with patched(Batcher, demote=broken):
        yield


@variant
def bytes_of_one_batch_freed() -> Iterator[None]:
    """A batch's bytes stay counted if it completes while another batch is in flight."""
    answer = Batcher.deliver_results

    def broken(batcher: Any, batch: Any, results: Any) -> Any:
        unanswered = answer(batcher, batch, results)
        if batcher._in_flight:
            batcher.pending_bytes += batch.size_bytes
        return unanswered

    with patched(Batcher, deliver_results=broken):
        yield
