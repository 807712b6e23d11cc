"""Turn scheduling: turns run one at a time however often they are requested, and no request is lost."""

import asyncio
from collections.abc import Callable
from typing import Any

from raftcoord.raft.interface import TurnEvents
from raftcoord.raft.turns import Turns


class Steps:
    """A fake engine that records its steps. `during` maps a step name to an action for its next call."""

    def __init__(self) -> None:
        self.seen: list[str] = []
        self.during: dict[str, Callable[[], None]] = {}
        engine: Any = self
        self.turns = Turns(engine, lambda happened: self._step("serve"))

    def begin_turn(self) -> TurnEvents:
        self._step("begin")
        return TurnEvents()

    def end_turn(self) -> None:
        self._step("end")

    def _step(self, name: str) -> None:
        self.seen.append(name)
        self.during.pop(name, lambda: None)()


def run(steps: Steps) -> tuple[list[str], list[BaseException]]:
    """Request a turn twice. Return the recorded steps and the exceptions that reached the event loop."""
    raised: list[BaseException] = []

    async def work() -> None:
        loop = asyncio.get_running_loop()
        loop.set_exception_handler(lambda _, context: raised.append(context["exception"]))
        steps.turns.request_turn()
        steps.turns.request_turn()
        assert not steps.seen, "a turn starts in its own event loop iteration"
        for _ in range(5):
            await asyncio.sleep(0)

    asyncio.run(work())
    return steps.seen, raised


TURN = ["begin", "serve", "end"]


def test_consensus_loop_coalesces_requests_into_one_turn() -> None:
    assert run(Steps()) == (TURN, [])


def test_consensus_loop_serves_mid_turn_request_in_same_turn() -> None:
    steps = Steps()
    steps.during = {"begin": steps.turns.request_turn, "serve": steps.turns.request_turn}
    assert run(steps) == (TURN, [])


def test_consensus_loop_runs_another_turn_for_end_of_turn_request() -> None:
    steps = Steps()
    steps.during = {"end": steps.turns.request_turn}
    assert run(steps) == (TURN * 2, [])


def test_consensus_loop_continues_after_callback_exception() -> None:
    steps, error = Steps(), RuntimeError("a bug")

    def fail() -> None:
        steps.turns.request_turn()
        raise error

    steps.during = {"serve": fail, "end": steps.turns.request_turn}
    assert run(steps) == (TURN * 2, [error])
