"""Backup and restore checks: an operator backs up the running cluster, and each backup is restored.

Checked invariants:
  1. A backup is intact, and contains everything that any client had observed when it was requested.
  2. Its state matches every replica's state after the same entry.
  3. A restored cluster has no sessions, and issues only numbers larger than any that the original cluster
     issued, even after the backup. A second restore of the same backup issues larger numbers than the first.
  4. Topic messages keep their offsets, even across two restores.
"""

import asyncio
from collections.abc import Awaitable, Callable, Iterable, Iterator
from functools import partial
from typing import Any, Final, TypeVar

from raftcoord.client.net.connection import ClientLink
from raftcoord.client.net.handshake import connect_and_handshake, is_hello
from raftcoord.client.net.resolver import Resolver
from raftcoord.machine import Machine
from raftcoord.objects.lock.operations import Acquire
from raftcoord.objects.queue.operations import ClaimStamped, Put
from raftcoord.objects.topic.operations import Publish, Read, Status
from raftcoord.objects.variable.operations import Set
from raftcoord.protocol.authorization import OpenTokenSession
from raftcoord.protocol.errors import Code
from raftcoord.protocol.frames import encode_frame
from raftcoord.protocol.operation import Operation
from raftcoord.protocol.requests import Command
from raftcoord.protocol.sessions import OpenSession
from raftcoord.protocol.tokens import ANONYMOUS, SECRET_PRINCIPAL
from raftcoord.protocol.versions import JOB_IDS_SINCE
from raftcoord.raft.interface import NUMBERS_PER_MS
from raftcoord.runtime import Runtime
from raftcoord.storage.snapshot.file_format import read_chunks, read_header
from raftcoord.testing.world.disk import HostDisk, ProcessDisk
from raftcoord.testing.world.hosts import SimRng
from raftcoord.testing.world.network import HostNetwork, SimNetwork
from raftcoord.testing.world.process import Process, SimClock
from raftcoord.testing.world.scheduler import seeded_rng
from raftcoord.testing.world.violation import Violation
from simulator.checks.oracle import Oracle
from simulator.faults.mixed_versions import NEXT_RELEASE, machine_of
from simulator.kinds.queue_jobs import id_of, split_stamp
from simulator.kinds.queue_model import Queues
from simulator.kinds.topic import Topics

NAME: Final = "o1"
NUMBER: Final = 200  # identifies its processes in the hash of a run
RESPONSE_TIMEOUT_S: Final = 4.0  # per response; longer than a replica takes to report that it is not ready
PAUSE_S: Final = 0.05
STARTED_AT_MS: Final = 1_790_000_000_000  # wall-clock time at the start of the run

_T = TypeVar("_T")


class Backup:
    """A downloaded snapshot file, held in memory."""

    def __init__(self, data: bytes) -> None:
        self._data = data

    def __repr__(self) -> str:
        return f"<Backup bytes={len(self._data)}>"

    def pread(self, length: int, offset: int) -> bytes:
        return self._data[offset : offset + length]

    def size(self) -> int:
        return len(self._data)

    def restore(self) -> tuple[int, Machine]:
        """Return the backup's last index and a machine with its state. Raises Violation if it is corrupt."""
        machine = machine_of(NEXT_RELEASE)  # it also reads the snapshots of older releases
        try:
            index = read_header(self).index
            machine.restore(read_chunks(self))
        except ValueError as error:
            raise Violation("backups", f"{self} is corrupt: {error}") from error
        return index, machine


class BackupTaker:
    """Takes one backup at a time, retrying through any faults.

    Args:
        addresses: returns the client addresses of the current replicas.
        on_state: called with the index and the state of each backup.
    """

    def __init__(
        self,
        seed: int,
        network: SimNetwork,
        addresses: Callable[[], list[str]],
        oracle: Oracle,
        on_state: Callable[[int, Machine], None],
    ) -> None:
        self.taken: list[Backup] = []
        self._process: Process | None = None
        self._seed, self._addresses = seed, addresses
        self._network = network
        self._oracle = oracle
        self._on_state = on_state
        self._scheduler = network.scheduler
        self._clock = SimClock(self._scheduler, start_s=9000.0, rate=1.0)

    def __repr__(self) -> str:
        return f"<BackupTaker taken={len(self.taken)} is_done={self.is_done}>"

    @property
    def is_done(self) -> bool:
        """Whether no backup is in progress."""
        return self._process is None

    @property
    def processes(self) -> list[Process | None]:
        """The running backup process, or None, as a one-element list."""
        return [self._process]

    def start(self) -> None:
        """Start a backup, unless one is in progress."""
        if self._process is not None:
            return
        rng = seeded_rng(self._seed, NAME, len(self.taken))
        self._process = process = Process(
            self._scheduler, name=NAME, number=NUMBER, clock=self._clock, rng=rng
        )
        process.on_death.append(self._died)
        runtime = Runtime(
            clock=self._clock,
            rng=SimRng(rng),
            network=HostNetwork(self._network, process, NAME),
            disk=ProcessDisk(HostDisk(rng, sync_s=0), process),
        )
        process.spawn(self._main(process, runtime))

    def _died(self) -> None:
        self._process = None
        self._network.process_died(NAME)

    async def _main(self, process: Process, runtime: Runtime) -> None:
        acknowledged_index = self._oracle.acknowledged_index
        key, started_on = runtime.rng.token(16), dict[str, None]()
        data = await _retry(lambda: self._fetch(runtime, key, started_on))
        for address in started_on:  # otherwise the replicas keep the file open for a while
            await _retry(partial(self._end_backup, runtime, address, key))
        backup = Backup(data)
        self.taken.append(backup)
        self._scheduler.check(self._check, backup, acknowledged_index)
        process.kill()

    def _check(self, backup: Backup, acknowledged_index: int) -> None:
        index, machine = backup.restore()
        if index < acknowledged_index:
            raise Violation(
                "backups",
                f"a backup ends at index {index}, but {acknowledged_index} was acknowledged before "
                "it started",
            )
        self._on_state(index, machine)

    async def _end_backup(self, runtime: Runtime, address: str, key: bytes) -> bool | None:
        """Tell a replica to close its backup file. Returns None if the request must be retried."""
        if address not in self._addresses():
            return True  # the replica was decommissioned
        return None if await _request_once(runtime, address, ["backup_end", key]) is None else True

    async def _fetch(self, runtime: Runtime, key: bytes, started_on: dict[str, None]) -> bytes | None:
        """Try each replica once and return the leader's snapshot file, or None if no download succeeds."""
        for address in self._addresses():
            data = b""
            connection = await _connect(runtime, address)
            if connection is None:
                continue
            started_on[address] = None
            try:
                while (response := await _request(connection, ["backup_begin", key])) == (Code.OK, None):
                    pass
                while response is not None and response[0] == Code.OK:
                    response = await _request(connection, ["backup_read", key, len(data)])
                    if response == (Code.OK, b""):
                        if _is_intact(Backup(data)):
                            return data
                        # Make the replica write a new snapshot for the retry.
                        await _request(connection, ["backup_end", key])
                        return None
                    data += response[1] if response is not None and response[0] == Code.OK else b""
            finally:
                connection.close()
        return None


def _is_intact(backup: Backup) -> bool:
    """Whether all checksums match. The real backup command verifies them too."""
    try:
        read_header(backup)
        for _ in read_chunks(backup):
            pass
    except ValueError:
        return False
    return True


async def _retry(attempt: Callable[[], Awaitable[_T | None]]) -> _T:
    """Call `attempt` until it returns a value other than None, and return that value."""
    while True:
        result = await attempt()
        if result is not None:
            return result
        await asyncio.sleep(PAUSE_S)


async def _request_once(runtime: Runtime, address: str, request: list[Any]) -> tuple[int, Any] | None:
    """Send a request on a new connection. Return (code, payload), or None if there is no response."""
    connection = await _connect(runtime, address)
    if connection is None:
        return None
    try:
        return await _request(connection, request)
    finally:
        connection.close()


async def _connect(runtime: Runtime, address: str) -> ClientLink | None:
    """Connect to a replica as an observer. Returns None if the connection or the handshake fails."""
    try:
        [place] = await Resolver(runtime.network).resolve([address])
        connection, message, _ = await connect_and_handshake(
            runtime, place, "observer", {}, RESPONSE_TIMEOUT_S
        )
    except TimeoutError, OSError:
        return None
    if is_hello(message) and message[2] == Code.OK and connection.is_open:
        return connection
    connection.close()
    return None


async def _request(connection: ClientLink, request: list[Any]) -> tuple[int, Any] | None:
    """Send a request. Return (code, payload), or None on a timeout or a closed connection."""
    response: asyncio.Future[tuple[int, Any] | None] = asyncio.get_running_loop().create_future()

    def resolve(message: Any) -> None:
        if not response.done():
            response.set_result(None if message is None else (message[1], message[2]))

    connection.on_message, connection.on_closed = resolve, lambda: resolve(None)
    connection.send(encode_frame([-1, *request]))
    try:
        async with asyncio.timeout(RESPONSE_TIMEOUT_S):
            return await response
    except TimeoutError:
        return None


def check_restores(backups: list[Backup], oracle: Oracle, now_s: float) -> None:
    """Restore each backup twice at the end of a run, and check invariants 3 and 4.

    Raises:
        Violation: a restored cluster loses messages, keeps grants, or reuses a number.
    """
    topics = oracle.model.of(Topics)
    end_offsets = {name: ends for name in topics.history if (ends := max(_ends_of(topics, name), default=0))}
    highest = max(oracle.last_number, *end_offsets.values(), *oracle.model.of(Queues).job_ids.issued, 0)
    now_ms = STARTED_AT_MS + int(now_s * 1000)
    for backup in backups:
        for attempt_number in range(2):
            _, machine = backup.restore()
            try:
                before = _messages_of(machine, topics.history)
                # A restored cluster may be restored again before its first write.
                for _ in range(1 + attempt_number):
                    now_ms += 1
                    machine.reset_for_restore(now_ms * NUMBERS_PER_MS)
                    if (after := _messages_of(machine, topics.history)) != before:
                        raise Violation("restores", f"a restore changed the messages {before} to {after}")
                is_at_rest = machine.is_at_rest
                numbers = _numbers_of(machine, list(end_offsets))
            except Violation:
                raise
            except Exception as error:  # the machine must never raise here
                raise Violation("restores", f"{backup} cannot be restored: {error!r}") from error
            if not is_at_rest:
                raise Violation("restores", f"the restored machine is not quiescent: {machine!r}")
            if min(numbers) <= highest:
                raise Violation(
                    "restores", f"a restored cluster issues {min(numbers)}, but {highest} was already issued"
                )
            highest = max(numbers)


def _messages_of(machine: Machine, topics: Iterable[bytes]) -> list[tuple[bytes, int, Any]]:
    """Return (topic, offset, value) for each retained message."""
    messages = []
    for name in topics:
        (offset, end, _) = _read(machine, Status(name))
        while offset < end and (response := _read(machine, Read(name, offset, 1))) is not None:
            offset, _, (value,) = response
            messages.append((name, offset - 1, value))
    return messages


def _read(machine: Machine, operation: Operation[Any]) -> Any:
    """Return the payload of a read, or None if it does not succeed."""
    code, payload = machine.query(operation) or (Code.EMPTY, None)
    return payload if code == Code.OK else None


def _ends_of(topics: Topics, name: bytes) -> Iterator[int]:
    for topic in topics.history[name]:
        if topic.start.value is not None:
            yield topic.start.value + len(topic.messages)


def _numbers_of(machine: Machine, topics: list[bytes]) -> list[int]:
    """Issue a session id, fencing token, revision, job id and topic offsets in a restored cluster.

    Operations that are rejected because the backed-up store was full contribute no number.
    """
    opening: OpenSession | OpenTokenSession = OpenSession(bytes(16), 1000, "new")
    if not machine.tokens.admits(ANONYMOUS):
        opening = OpenTokenSession(bytes(16), 1000, "new", SECRET_PRINCIPAL)
    session = machine.apply(0, [Command(0, 0, 0, opening)]).results[0][1]
    operations = [Acquire([b"new"], 1, False), Set(b"new", b"\x01")]
    operations += [Publish(name, 10, 1000, 0, [b"\x01"]) for name in (*topics, b"new")]
    if machine.version >= JOB_IDS_SINCE:
        operations += [Put(b"new", [b"\x01"], None, wait=False), ClaimStamped(b"new", wait=False)]
    commands = [
        Command(session, number, 0, operation) for number, operation in enumerate(operations, start=1)
    ]
    numbers = [session]
    for operation, (code, payload) in zip(operations, machine.apply(0, commands).results, strict=True):
        if code == Code.OK and isinstance(operation, ClaimStamped):
            numbers.append(id_of(split_stamp(payload[0]["values"][0])[0]))
        elif code == Code.OK and not isinstance(operation, Put):
            numbers.append(payload if isinstance(payload, int) else payload[0])
    return numbers
