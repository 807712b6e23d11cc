"""An unreliable in-memory network between a client dispatcher and a state machine."""

import asyncio
import math
import random
from collections import deque
from collections.abc import Callable
from typing import Any, cast

from raftcoord.client.net.connection import ClientLink
from raftcoord.client.session.dispatcher import Dispatcher
from raftcoord.client.session.state import ClientSession
from raftcoord.machine import Machine
from raftcoord.objects.kinds import KINDS
from raftcoord.protocol import sessions
from raftcoord.protocol.errors import Code, SessionLost
from raftcoord.protocol.frames import FrameDecoder, encode_frame
from raftcoord.protocol.operation import Operation
from raftcoord.protocol.requests import Command, Request, request_decoder
from raftcoord.protocol.values import pack_value
from raftcoord.runtime import Runtime
from tests.support.machine_harness import by_leader, entry

QUEUE, LOCK, SUM, TOPIC = pack_value("q"), pack_value("l"), pack_value("n"), pack_value("t")


class Wire:
    """The dispatcher's view of a connection: it accepts frames and is intermittently writable."""

    def __init__(self, network: Network) -> None:
        self._network = network
        self._decoder = FrameDecoder(decode=request_decoder(network.machine.requests))
        self.frame_bytes_max = 1 << 23
        self.writable = network.dice.random() < 0.7
        self.on_writable: Callable[[], None] = lambda: None

    def send(self, frame: bytes, *, cork: bool = False) -> None:
        requests = self._decoder.feed(frame)
        self._network.sent += requests
        self._network.in_flight += requests
        self.writable = self._network.dice.random() > 0.1

    def drain(self) -> None:
        """Flush the write buffer."""
        self.writable = True
        self.on_writable()


class Network:
    """Carries requests and responses between the dispatcher and the state machine, with random faults."""

    def __init__(self, dice: random.Random) -> None:
        self.dice = dice
        self.machine = Machine(KINDS)
        self.sent: list[Request[Any]] = []
        self.in_flight: deque[Request[Any]] = deque()
        self.answers: deque[list[Any]] = deque()
        self.feeder_sequence = 0
        self.is_closing = False
        self.client = self._open(b"c")
        self.feeder = self._open(b"f")
        session = ClientSession(b"c" * 16, 10.0)
        session.id, session.expires_at = self.client, math.inf
        # The network itself breaks and restores connections.
        self.exchange = Dispatcher(session, 30.0, Runtime(), lambda: None, lambda: "the dice", lambda: None)
        self.wire = Wire(self)
        self.attached = False

    def _open(self, letter: bytes) -> int:
        opening = by_leader(sessions.OpenSession(letter * 16, 10_000, "test"))
        return int(self.machine.apply_entry(entry(0, opening)).results[0][1])

    # Network events.

    def connect(self) -> None:
        self.disconnect()
        self.attached = True
        self.wire = Wire(self)
        self.exchange.attach(cast(ClientLink, self.wire))

    def disconnect(self) -> None:
        if self.attached:
            self.attached = False
            self.answers.clear()
            self.exchange.detach()
            # A request that was already sent may be lost, or may still arrive at any time.
            self.in_flight = deque(request for request in self.in_flight if self.dice.random() < 0.3)

    def deliver(self, request: Request[Any]) -> None:
        """Deliver one request to the state machine."""
        if self.dice.random() < 0.05:
            self._answer([request.sequence, int(Code.BUSY), "the dice say so"])
            return
        if request.operation.is_read:
            result = self.machine.query(request.operation)
            if result is not None:
                self._answer([request.sequence, *result])
                return
        self.apply(self.client, request)

    def apply(self, session: int, request: Request[Any]) -> Any:
        command = Command(session, request.sequence, request.acked, request.operation)
        applied = self.machine.apply_entry(entry(0, command))
        result = applied.results[0]
        if session == self.client:
            self._answer([request.sequence, *result])
        for completed in applied.completed:
            if completed.session == self.client:
                self._answer([completed.sequence, completed.code, completed.payload])
        return result

    def feed(self, operation: Operation[Any]) -> Any:
        self.feeder_sequence += 1
        return self.apply(self.feeder, Request(self.feeder_sequence, self.feeder_sequence - 1, operation))

    def _answer(self, message: list[Any]) -> None:
        if self.attached:
            self.answers.extend(FrameDecoder().feed(encode_frame(message)))

    def answer_one(self) -> None:
        if not self.answers:
            return
        sequence, code, payload = self.answers.popleft()
        if code == Code.SESSION_LOST:  # handled outside the dispatcher
            assert self.is_closing, "the session was lost unexpectedly"
            self.exchange.replace_session(ClientSession(b"n" * 16, 10.0), SessionLost("it was closed"))
        else:
            self.exchange.on_response(sequence, code, payload)

    def step(self) -> None:
        """Perform one random network event."""
        dice = self.dice
        chance = dice.random()
        if chance < 0.08:
            self.connect()
        elif chance < 0.12:
            self.disconnect()
        elif chance < 0.50 and self.in_flight:
            self.deliver(self.in_flight.popleft())
        elif chance < 0.58 and self.sent:
            self.deliver(dice.choice(self.sent))  # a late duplicate
        elif chance < 0.92:
            self.answer_one()
        elif chance < 0.96 and self.attached:
            self.wire.drain()

    async def heal(self) -> None:
        """Stop losing messages, and run until the client is quiescent."""
        self.dice = random.Random(0)
        self.dice.random = lambda: 1.0  # type: ignore[method-assign]
        self.connect()
        self.wire.drain()
        for _ in range(20_000):
            if self.in_flight:
                self.deliver(self.in_flight.popleft())
            elif self.answers:
                self.answer_one()
            state = self.exchange.session.state
            await asyncio.sleep(0)
            if not (self.in_flight or self.answers or state.blocking or state.needs_confirm()):
                return
        raise AssertionError(f"the client never became quiescent: {self.exchange!r} {state.open_calls()}")
