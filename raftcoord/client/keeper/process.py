"""The keeper's own process: watches the table, and renews the sessions whose event loops are overdue."""

import asyncio
import logging
import math
from typing import Any, Final

import msgspec

from raftcoord.client.addresses import KnownReplicas, Learned
from raftcoord.client.core import Core
from raftcoord.client.keeper.table import Slot, open_slots
from raftcoord.client.session.keepalive import KEEP_ALIVES_PER_TTL
from raftcoord.client.token_source import TokenSource
from raftcoord.protocol.errors import Code, RaftcoordError, SessionLost
from raftcoord.protocol.operation import SEQUENCE_MAX
from raftcoord.protocol.sessions import CLIENT_NAME_BYTES_MAX, Confirm, InSession
from raftcoord.runtime import Runtime
from raftcoord.runtime.posix.companion import Owner
from raftcoord.runtime.tasks import start_background

_POLL_MIN_S: Final = 0.01
_POLL_MAX_S: Final = 0.2
_RETRY_AFTER_S: Final = 0.1
_IDLE_TTLS: Final = 2  # from the start of a connection's last renewal, which may take that long, to its close
# No client reaches this sequence number, so the request does nothing but renew the session.
_RENEWAL: Final = msgspec.msgpack.encode([SEQUENCE_MAX, 0, Confirm()])


class Keeper:
    """Sends the renewals. Sessions with the same cluster and credential share a connection."""

    def __init__(self, owner: Owner, runtime: Runtime) -> None:
        self._owner, self._runtime, self._now = owner, runtime, runtime.clock.now
        self._renewals: dict[int, asyncio.Task[None]] = {}  # by serial
        self._cores: dict[str, tuple[Core, float]] = {}  # each with the time at which it is closed

    async def run(self) -> None:
        """Serve until the owner is gone."""
        while not self._owner.is_gone:
            wait_s = self._start_due(open_slots(self._owner.memory) if self._owner.is_running() else [])
            for core in self._take_idle(self._now()):
                start_background(core.close())
            await asyncio.tasks.sleep(min(max(wait_s, _POLL_MIN_S), _POLL_MAX_S))
        self._start_due([])
        await asyncio.gather(*(core.close() for core in self._take_idle(math.inf)))

    def _start_due(self, slots: list[Slot]) -> float:
        """Start the due renewals of `slots`, and cancel all others. Return the time until the next is due."""
        now, wait_s = self._now(), math.inf
        earlier, self._renewals = self._renewals, {}
        for slot in slots:
            needed_at, give_up_at = slot.period
            if now >= give_up_at:
                continue
            if (task := earlier.pop(slot.serial, None)) is not None and not task.done():
                self._renewals[slot.serial] = task
            elif now >= needed_at:
                self._renewals[slot.serial] = start_background(self._keep(slot))
            else:
                wait_s = min(wait_s, needed_at - now)
        for task in earlier.values():
            task.cancel()  # a renewal that waits for a leader must not reach it now (invariant 3)
        return wait_s

    async def _keep(self, slot: Slot) -> None:
        """Renew a session until its event loop runs again."""
        while self._now() >= slot.period[0] and self._owner.is_running():
            try:
                next_at = await self._renew(slot)
            except (RaftcoordError, ValueError) as error:
                if slot.is_open and not isinstance(error, SessionLost):  # that is the keeper's own session
                    self._owner.report(f"a renewal failed: {error}")
                next_at = self._now() + _RETRY_AFTER_S
            await asyncio.tasks.sleep(next_at - self._now())

    async def _renew(self, slot: Slot) -> float:
        """Send one renewal, and return when the next is due.

        The previous renewal may have run out, as in a long failover. The leader's acknowledgment still proves
        that the session never ended, and it counts unless the client has looked in between (invariant 2).
        """
        session, nonce, name, target = slot.read_description()
        ttl_s: float = target["ttl_s"]
        core = self._core_for(name, target)
        await core.connect(ttl_s)
        sent_at = self._now()
        request = InSession(session, bytes.fromhex(nonce), _RENEWAL)
        code, payload = await core.request(request, ttl_s)
        if code == Code.OK and payload[0] == Code.OK:  # invariant 1
            slot.keep_until(sent_at + ttl_s)
        elif code == Code.OK and payload[0] == Code.SESSION_LOST:  # the client reports that itself
            return slot.period[1]
        else:
            self._owner.report(f"the leader refused a renewal with status {code or payload[0]}: {payload}")
        return sent_at + ttl_s / KEEP_ALIVES_PER_TTL

    def _core_for(self, name: str, target: dict[str, Any]) -> Core:
        key, ttl_s = repr(target), target["ttl_s"]
        core, _ = self._cores.get(key, (None, 0))
        if core is None:
            replicas = KnownReplicas([target["leader"]])
            replicas.add(Learned(*target["learned"]).with_file(target["file"]))
            label = f"keeper of {name}".encode(errors="replace")[:CLIENT_NAME_BYTES_MAX]
            core = Core(
                replicas,
                TokenSource.from_description(target["token"]),
                name=label.decode(errors="ignore"),
                ttl_s=ttl_s,
                timeout_s=ttl_s,
                runtime=self._runtime,
                on_state=lambda state: None,
            )
        self._cores[key] = core, self._now() + _IDLE_TTLS * ttl_s
        return core

    def _take_idle(self, now: float) -> list[Core]:
        return [self._cores.pop(key)[0] for key, (_, until) in list(self._cores.items()) if until <= now]


def main() -> None:
    logging.disable(logging.WARNING)  # errors reach the owner through standard error
    asyncio.run(Keeper(Owner(), Runtime(reports_stalls=False)).run())
