"""A thread that is interrupted at any point of `claim_many` holds nothing afterwards."""

import raftcoord
from raftcoord.objects.queue.operations import ClaimMany, Unclaim
from raftcoord.protocol.sessions import Cancel, Return
from tests.support.fake_replica import ok, scripted, threaded
from tests.support.interrupt_helpers import pytestmark, until  # noqa: F401
from tests.support.interrupting import everywhere


def two_items(request):
    return ok(request, [[0, 2 * request.sequence + number, b"\x01", 1, None] for number in range(2)])


@threaded(answers=scripted({ClaimMany: two_items}))
def test_interrupted_call_returns_its_items_and_forgets_their_claims(client, peer):
    def is_accounted_for():
        returned = {operation.target for operation in peer.asked(Return, Cancel)}
        granted = {request.sequence for request in peer.of(ClaimMany)} - returned
        return granted <= kept and len(client.aio.core.holders()) == 2 * len(kept)

    jobs, kept, batches = raftcoord.Queue("jobs", client=client), set(), []
    for where in everywhere(lambda: batches.append(jobs.claim_many(2)), "Queue.claim_many"):
        if len(batches) > len(kept):  # the call has returned
            kept.add(peer.of(ClaimMany)[-1].sequence)
        until(is_accounted_for, client, where)
    assert peer.asked(Return)
    assert not peer.asked(Unclaim)  # `Return` has already requeued the items
