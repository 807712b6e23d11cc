"""The lock table against a model that keeps only a list of all requests in log order.

A request is granted once, as soon as enough of its names are neither held in a conflicting mode nor wanted by
an older waiting request. All client-visible state is compared after every step.
"""

import random
from collections.abc import Callable, Sequence
from dataclasses import dataclass, field
from typing import Any

import pytest
from hypothesis import given, settings
from hypothesis import strategies as st

from raftcoord.objects.lock import state
from raftcoord.objects.lock.operations import Acquire, Release, Status, Waiters
from raftcoord.protocol.errors import Code
from raftcoord.protocol.sessions import Cancel
from tests.support.hypothesis_profiles import examples
from tests.support.machine_harness import Client, Harness

NAMES = [b"a", b"b", b"c", b"d"]
Choose = Callable[[Sequence[Any]], Any]


@dataclass(eq=False)
class Request:
    """An acquire request. `held` lists the names that it was granted."""

    client: Client
    sequence: int
    wanted: Acquire
    fence: int = 0
    held: list[bytes] = field(default_factory=list)


class Model:
    """All granted and waiting requests, in log order."""

    def __init__(self, holders_max: int) -> None:
        self.holders_max = holders_max
        self.requests: list[Request] = []

    def holders(self, name: bytes) -> list[Request]:
        return sorted((one for one in self.requests if name in one.held), key=lambda one: one.fence)

    def line(self, name: bytes) -> list[Request]:
        return [one for one in self.requests if not one.held and name in one.wanted.names]

    def free(self, request: Request) -> list[bytes]:
        """Return the names that could be granted to this request now."""
        return [name for name in request.wanted.names if self._may_have(request, name)]

    def _may_have(self, request: Request, name: bytes) -> bool:
        holders = self.holders(name)
        shares = request.wanted.shared and all(holder.wanted.shared for holder in holders)
        return self.line(name)[0] is request and (not holders or (shares and len(holders) < self.holders_max))

    def next_grant(self) -> Request | None:
        """Grant the oldest grantable request. Its fencing token is not known yet."""
        for request in self.requests:
            free = [] if request.held else self.free(request)
            if len(free) >= request.wanted.count:
                request.held = free[: request.wanted.count]
                return request
        return None


class Comparison:
    """Runs the same steps on a machine and the model."""

    def __init__(self, holders_max: int) -> None:
        self.harness = Harness()
        self.model = Model(holders_max)
        self.clients = [self.harness.open() for _ in range(4)]
        self.last_fence = 0

    def step(self, choose: Choose) -> None:
        """Perform one random action and compare the states."""
        requests = self.model.requests
        held, waiting = [one for one in requests if one.held], [one for one in requests if not one.held]
        act = choose(["acquire"] * 9 + ["release"] * 7 + ["cancel"] * 2 + ["end", "restore"])
        if act == "release" and held:
            self._release(choose(held))
        elif act == "cancel" and waiting:
            self._cancel(choose(waiting))
        elif act == "end":
            self._end([choose(self.clients), choose(self.clients)][: choose([1, 2])])
        elif act == "restore":
            self.harness.restore()
        else:
            names = list(dict.fromkeys(choose(NAMES) for _ in range(choose([1, 1, 2, 3, 4]))))
            count = choose(range(1, len(names) + 1))
            wanted = Acquire(names, count, shared=choose([True, False]), wait=choose([True, True, False]))
            self._acquire(choose(self.clients), wanted)
        self._compare_reads()

    def _acquire(self, client: Client, wanted: Acquire) -> None:
        code, payload = client.send(wanted)
        request = Request(client, client.sequence, wanted)
        self.model.requests.append(request)
        if self.model.next_grant() is request:
            assert code is Code.OK
            self._granted(request, payload)
        elif wanted.wait:
            assert (code, payload) == (Code.WAITING, None)
        else:
            assert (code, payload) == (Code.HELD, None)
            self.model.requests.remove(request)
        assert self.harness.take_completed() == [], "a new request must not complete another request"

    def _release(self, request: Request) -> None:
        thief = next(client for client in self.clients if client is not request.client)
        assert thief.send(Release(request.fence)) == (Code.NOT_HOLDER, None)
        assert request.client.send(Release(request.fence)) == (Code.OK, None)
        assert request.client.send(Release(request.fence)) == (Code.NOT_HOLDER, None)
        self.model.requests.remove(request)
        self._compare_grants()

    def _cancel(self, request: Request) -> None:
        assert request.client.send(Cancel(request.sequence)) == (Code.OK, [int(Code.CANCELLED), None])
        self.model.requests.remove(request)
        self._compare_grants()

    def _end(self, clients: list[Client]) -> None:
        self.harness.expire(*clients)
        self.model.requests = [one for one in self.model.requests if one.client not in clients]
        self._compare_grants()
        self.clients = [one for one in self.clients if one not in clients]
        self.clients += [self.harness.open() for _ in range(4 - len(self.clients))]

    def _granted(self, request: Request, payload: Any) -> None:
        request.fence, names = payload
        assert names == request.held
        assert request.fence > self.last_fence, "the fencing token did not increase"
        self.last_fence = request.fence

    def _compare_grants(self) -> None:
        for session, sequence, code, payload in self.harness.take_completed():
            request = self.model.next_grant()
            assert request is not None, "granted a lock that is held, or wanted by an older request"
            assert (session, sequence, code) == (request.client.session, request.sequence, Code.OK)
            self._granted(request, payload)
        assert self.model.next_grant() is None, "a grantable request is still waiting"

    def _compare_reads(self) -> None:
        for name in NAMES:
            holders, line = self.model.holders(name), self.model.line(name)
            holds = [[holder.client.session, holder.fence] for holder in holders]
            status = [holders[0].wanted.shared, holds, len(line)] if holders else None
            assert self.harness.ask(Status(name)) == (Code.OK, status)
            assert self.harness.ask(Waiters(name)) == (Code.OK, [one.client.session for one in line])
        held = {name for one in self.model.requests for name in one.held}
        wanted = {name for one in self.model.requests if not one.held for name in one.wanted.names}
        assert self.harness.machine.counts()["locks"] == len(held | wanted)

    def finish(self) -> None:
        """Release every grant, and check that no waiters or locks remain."""
        while held := [one for one in self.model.requests if one.held]:
            self._release(held[-1])
        assert not self.model.requests
        self._compare_reads()
        assert self.harness.machine.counts()["locks"] == 0


def play(choose: Choose, steps: int) -> None:
    with pytest.MonkeyPatch.context() as patch:
        holders_max = choose([2, 3, 100])
        patch.setattr(state, "HOLDERS_MAX", holders_max)
        both = Comparison(holders_max)
        for _ in range(steps):
            both.step(choose)
        both.finish()


@settings(max_examples=examples(100), deadline=None, print_blob=True)
@given(data=st.data(), steps=st.integers(1, 40))
def test_lock_grants_match_reference_model(data: st.DataObject, steps: int) -> None:
    """Hypothesis generates short runs and shrinks failures."""
    play(lambda options: data.draw(st.sampled_from(options)), steps)


@pytest.mark.slow
@pytest.mark.parametrize("seed", range(40))
def test_lock_grants_match_reference_model_in_long_runs(seed: int) -> None:
    play(random.Random(seed).choice, 300)
