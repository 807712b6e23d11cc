"""A fake replica that is backed by a real state machine at a chosen cluster version."""

from raftcoord.protocol.cluster import RaiseVersion
from raftcoord.protocol.errors import Code
from raftcoord.protocol.versions import THIS_RELEASE
from tests.support.fake_replica import answer, welcome
from tests.support.machine_harness import Harness, by_leader


def harness_at(version=THIS_RELEASE.max_version):
    harness = Harness()
    for step in range(2, version + 1):
        harness.apply(by_leader(RaiseVersion(step, f"0.{step}.0")))
    return harness


def serve(peer, harness):
    """Make the fake replica `peer` respond from the harness's state machine, and return the harness."""
    session, version = harness.open(), harness.machine.version

    def answers(request):
        operation = request.operation
        if operation.since > version:
            return answer(request, Code.UPGRADE_NEEDED)
        result = (
            harness.ask(operation) if operation.is_read else session.send(operation, acked=session.sequence)
        )
        return answer(request, *(result or (Code.WAITING, None)))

    peer.hello, peer.answers = lambda number, options: welcome(version=version), answers
    return harness
