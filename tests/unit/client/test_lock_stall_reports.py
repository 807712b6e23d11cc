"""A call that hangs in a healthy cluster says who blocks it, and a healthy application logs nothing."""

import asyncio
import contextlib
import logging
import pickle
import re
from collections.abc import AsyncIterator, Callable, Coroutine
from itertools import pairwise
from pathlib import Path
from typing import Any

import pytest

from raftcoord import aio
from raftcoord.client.session import holder_lookups, stall_monitor
from raftcoord.client.session.dispatcher import Dispatcher
from raftcoord.objects.lock.announcement import Announcement
from raftcoord.objects.store.operations import Find
from raftcoord.protocol.errors import CallTimeout, Code, NoAnswer
from raftcoord.protocol.operation import Operation
from raftcoord.protocol.values import unpack_value
from raftcoord.runtime import Runtime
from raftcoord.server.replica import ReplicaServer
from tests.support.autojump_loop import LoopClock, jumping_loop, let_pass
from tests.support.server_harness import serving

Response = Coroutine[Any, Any, tuple[int, Any]]


class Scene:
    """One replica, the clients "exporter" and "web", and what they log and look up.

    Attributes:
        finds: the client, the name and the time of each lookup.
        find_instead: replaces the response to lookups, if it is set.
    """

    server: ReplicaServer
    exporter: aio.Client
    web: aio.Client

    def __init__(self, directory: Path, caplog: pytest.LogCaptureFixture) -> None:
        self._directory, self._caplog = directory, caplog
        self._stack = contextlib.AsyncExitStack()
        self._tasks: list[asyncio.Task[Any]] = []
        self.finds: list[tuple[Dispatcher, object, float]] = []
        self.find_instead: Callable[[Callable[[], Response]], Response] | None = None

    @contextlib.asynccontextmanager
    async def running(self, **options: Any) -> AsyncIterator[None]:
        async with serving(self._directory) as self.server, self._stack:
            self.exporter = await self.client("exporter", **options)
            self.web = await self.client("web", **options)
            try:
                yield
            finally:
                for task in self._tasks:
                    task.cancel()
                results = await asyncio.gather(*self._tasks, return_exceptions=True)
        assert not [result for result in results if isinstance(result, Exception)]

    async def client(self, name: str, *, reports_stalls: bool = True, **options: Any) -> aio.Client:
        runtime = Runtime(clock=LoopClock(), reports_stalls=reports_stalls)
        client = aio.Client(
            self.server.config.listen,
            name=name,
            session_ttl=60,
            set_as_default=False,
            runtime=runtime,
            **options,
        )
        self._stack.push_async_callback(client.close)
        await client.connect()
        return client

    def start(self, work: Coroutine[Any, Any, Any], name: str | None = None) -> asyncio.Task[Any]:
        self._tasks.append(asyncio.create_task(work, name=name))
        return self._tasks[-1]

    async def hang(self, block: Any, name: str = "export") -> asyncio.Task[Any]:
        """Start a task that enters `block` and stays there."""

        async def stay() -> None:
            async with block:
                await asyncio.Event().wait()

        task = self.start(stay(), name)
        await let_pass(0.1)
        return task

    def lines(self, event: str = "long_") -> list[str]:
        return [line for line in self._caplog.messages if line.startswith(event)]


@pytest.fixture
def scene(tmp_path: Path, caplog: pytest.LogCaptureFixture, monkeypatch: pytest.MonkeyPatch) -> Scene:
    scene, request = Scene(tmp_path, caplog), Dispatcher.request

    def spy(self: Dispatcher, operation: Operation[Any], *arguments: Any) -> Response:
        # An election finds its own name too, without binding the call to a session.
        if isinstance(operation, Find) and arguments[1:] not in ((), (None,)):
            scene.finds += [(self, unpack_value(key), jumping_loop().time()) for key in operation.names]
            if scene.find_instead is not None:
                return scene.find_instead(lambda: request(self, operation, *arguments))
        return request(self, operation, *arguments)

    monkeypatch.setattr(Dispatcher, "request", spy)
    return scene


def plain(text: str) -> str:
    """Replace the numbers that depend on the order of earlier commands, and the ages from 30 s to 39 s."""
    return re.sub(r"\b3\d\b", "3x", re.sub(r"(session |fence=)\d+", r"\1N", text))


async def timeout_of(block: Any) -> CallTimeout:
    with pytest.raises(CallTimeout) as caught:
        async with block:
            pytest.fail("the block was entered")
    return caught.value


def notes(error: BaseException) -> list[str]:
    return [plain(note) for note in getattr(error, "__notes__", ())]


def shortest_find_interval_s(scene: Scene) -> float:
    times: dict[object, list[float]] = {}
    for client, name, at in scene.finds:
        times.setdefault((client, name), []).append(at)
    return min(later - earlier for each in times.values() for earlier, later in pairwise(each))


# The kind in the reports, and a block that holds "ledger".
BLOCKS: dict[str, tuple[str, Callable[..., Any]]] = {
    "Lock": ("lock", lambda client, *timeout: aio.Lock("ledger", client).hold(*timeout)),
    "fenced": ("lock", lambda client, *timeout: aio.Lock("ledger", client, fenced=True).guard(*timeout)),
    "RLock": ("lock", lambda client, *timeout: aio.RLock("ledger", client).hold(*timeout)),
    "RWLock": ("lock", lambda client, *timeout: aio.RWLock("ledger", client).write(*timeout)),
    "MultiLock": (
        "lock",
        lambda client, *timeout: aio.MultiLock([client.name, "ledger"], client).hold(*timeout),
    ),
    "Semaphore": ("semaphore", lambda client, *timeout: aio.Semaphore(1, "ledger", client).hold(*timeout)),
}


# Log events


@pytest.mark.parametrize(("kind", "block"), BLOCKS.values(), ids=BLOCKS)
async def test_waiter_and_holder_log_a_stall_after_30_s(scene: Scene, kind: str, block: Any) -> None:
    async with scene.running():
        await scene.hang(block(scene.exporter))
        waiter = await scene.hang(block(scene.web))
        await let_pass(29)
        assert (scene.lines(), scene.finds) == ([], [])
        await let_pass(5)
        assert sorted(map(plain, scene.lines())) == [
            f"long_hold kind={kind} name='ledger' fence=N held_s=3x acquired_by='task export' waiting=1 "
            "waiters=\"'web' (session N)\"",
            f"long_wait operation={kind}_acquire name='ledger' hint=\"the {kind} is held by 'exporter' "
            '(session N), last granted 3x s ago"',
        ]
        assert not waiter.done()


async def test_holder_names_each_task_and_whether_it_has_ended(
    scene: Scene, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(stall_monitor, "OWNERS_MAX", 2)
    async with scene.running(namespace="shop"):
        seats = aio.Semaphore(3, "seats", scene.exporter)

        async def leak() -> None:
            await seats.acquire()

        await scene.start(leak(), "leaky")
        await scene.hang(seats, "hung")
        await scene.hang(seats, "third")
        await scene.hang(aio.Semaphore(3, "seats", scene.web))
        await let_pass(35)
        [line] = scene.lines("long_hold")
        assert "name=('shop', 'seats')" in line
        assert "acquired_by='task leaky, which has ended; task hung; and 1 more'" in line
        assert await seats.get_value() == 3


async def test_semaphore_is_no_election_and_no_lock_of_the_same_name(scene: Scene) -> None:
    async with scene.running():
        await aio.Variable("ledger", scene.exporter).set(1, ephemeral=True)
        await scene.hang(aio.Lock("ledger", scene.web))
        await scene.hang(aio.Semaphore(1, "ledger", scene.exporter))
        await scene.hang(aio.Semaphore(1, "ledger", scene.web))
        await let_pass(35)
        assert sorted(line.split()[1] for line in scene.lines()) == [
            "kind=semaphore",
            "operation=semaphore_acquire",
        ]


@pytest.mark.parametrize("pause_s", [0, 3])
async def test_retry_loop_is_reported_with_one_lookup_per_30_s(scene: Scene, pause_s: float) -> None:
    async def retry() -> None:
        while True:
            await timeout_of(aio.Lock("ledger", scene.web).hold(timeout=1.5))
            await let_pass(pause_s)

    async with scene.running():
        await scene.hang(aio.Lock("ledger", scene.web))
        scene.start(retry())
        await let_pass(45)
        assert sorted(line.split()[0] for line in scene.lines()) == ["long_hold", "long_wait"]
        await let_pass(20)
        assert shortest_find_interval_s(scene) >= 30


@pytest.mark.slow
async def test_stall_is_logged_once_and_the_next_after_ten_minutes(scene: Scene) -> None:
    async with scene.running():
        await scene.hang(aio.Lock("lasting", scene.exporter))
        await scene.hang(aio.Lock("lasting", scene.web))
        first = await scene.hang(aio.Lock("ledger", scene.exporter), "first")
        await scene.hang(aio.Lock("ledger", scene.exporter), "second")
        await scene.hang(aio.Lock("ledger", scene.web))
        await let_pass(40)
        before = scene.lines()
        first.cancel()
        await let_pass(585)
        assert scene.lines() == before
        await let_pass(45)
        later = scene.lines()[len(before) :]
        assert len(later) == 2
        assert all("'ledger'" in line for line in later)
        assert any("task second" in line for line in later)


async def test_full_queue_and_short_barrier_are_logged_without_a_lookup(scene: Scene) -> None:
    async with scene.running():
        uploads = aio.Queue("uploads", client=scene.web, maxsize=1)
        await uploads.put("first")
        scene.start(uploads.put("private", priority=1))
        scene.start(aio.Barrier("epoch", 3, scene.web).wait())
        await let_pass(29)
        assert scene.lines() == []
        await let_pass(45)
        assert scene.lines() == [
            "long_wait operation=queue_put_labelled name='uploads' hint='the queue is full; check its "
            "consumers with `raftcoord queue status`'",
            "long_wait operation=barrier_arrive name='epoch' hint='fewer than 3 parties have arrived; "
            "`raftcoord top` lists the waiting clients'",
        ]
        assert scene.finds == []


@pytest.mark.slow
async def test_twenty_healthy_minutes_log_nothing(scene: Scene) -> None:
    async def repeat(step: Callable[[], Coroutine[Any, Any, Any]], pause_s: float = 0) -> None:
        while True:
            await step()
            await let_pass(pause_s)

    async def take_turn(block: Any) -> None:
        async with block:
            await let_pass(25)

    async with scene.running():
        exporter, web = scene.exporter, scene.web
        await scene.hang(aio.Election("leader", client=exporter))
        await scene.hang(aio.Election("leader", client=web))
        await scene.hang(aio.Lock("alone", exporter))
        await aio.Queue("slow-job", client=web).put(1)
        await aio.Queue("slow-job", client=web).claim()
        scene.start(aio.Queue("idle", client=web).get())
        await scene.hang(aio.Queue("idle", client=web).claim())
        for client in (exporter, web) * 3:
            scene.start(repeat(lambda client=client: take_turn(aio.Lock("busy", client))))
            scene.start(repeat(lambda client=client: take_turn(aio.Semaphore(2, "seats", client))))
        scene.start(repeat(lambda: aio.Queue("slow", client=web, maxsize=1).put(1)))
        scene.start(repeat(aio.Queue("slow", client=exporter).get, 25))
        scene.start(repeat(aio.Barrier("step", 2, web).wait))
        scene.start(repeat(aio.Barrier("step", 2, exporter).wait, 25))
        await let_pass(20 * 60)
        assert scene.lines() == []
        assert {name for _, name, _ in scene.finds} == {"leader", "alone", "busy", "seats"}
        assert shortest_find_interval_s(scene) >= 30


async def test_uncontended_holds_and_other_waits_send_no_lookup(scene: Scene) -> None:
    async with scene.running():
        await scene.hang(aio.Election("leader", client=scene.exporter))
        scene.start(aio.Queue("idle", client=scene.exporter).get())
        for _ in range(4):
            async with aio.Lock("ledger", scene.web).hold(timeout=5):
                await let_pass(25)
        assert scene.finds == []


async def test_standby_is_silent_while_the_leader_resigns(
    scene: Scene, monkeypatch: pytest.MonkeyPatch
) -> None:
    retract = Announcement.retract

    async def retract_and_pause(self: Announcement) -> None:
        await retract(self)
        await let_pass(40)

    async with scene.running():
        leader = aio.Election("leader", client=scene.exporter)
        await leader.acquire()
        await scene.hang(aio.Election("leader", client=scene.web))
        await let_pass(40)
        with monkeypatch.context() as patch:
            patch.setattr(Announcement, "retract", retract_and_pause)
            await leader.resign(timeout=60)
        assert (len(scene.finds), scene.lines()) == (2, [])


async def test_stall_that_ends_during_the_lookup_is_not_logged(scene: Scene) -> None:
    async def end_the_stall(find: Callable[[], Response]) -> tuple[int, Any]:
        response = await find()
        holder.cancel()
        await let_pass(0.5)
        return response

    async with scene.running():
        scene.find_instead = end_the_stall
        holder = await scene.hang(aio.Lock("ledger", scene.web))
        await scene.hang(aio.Lock("ledger", scene.web))
        await let_pass(40)
        assert (len(scene.finds), scene.lines()) == (1, [])


async def test_old_lookup_is_not_logged_as_a_stall(scene: Scene) -> None:
    async with scene.running():
        holder = await scene.hang(aio.Lock("ledger", scene.exporter))
        await let_pass(40)
        await scene.hang(aio.Lock("ledger", scene.exporter))
        await scene.hang(aio.Lock("ledger", scene.web))
        await let_pass(15)
        assert notes(await timeout_of(aio.Lock("ledger", scene.web).hold(timeout=1)))
        holder.cancel()
        await let_pass(25)
        assert scene.lines("long_wait") == []


async def test_outage_is_not_logged_as_a_stall(scene: Scene) -> None:
    async with scene.running():
        barrier = scene.start(aio.Barrier("epoch", 2, scene.web).wait())
        await let_pass(10)
        await scene.server.stop()
        await let_pass(30)
        assert not barrier.done()
        assert scene.lines() == []


async def test_silenced_logger_stops_the_background_lookups(
    scene: Scene, caplog: pytest.LogCaptureFixture
) -> None:
    async with scene.running():
        await scene.hang(aio.Lock("ledger", scene.exporter))
        await scene.hang(aio.Lock("ledger", scene.web))
        with caplog.at_level(logging.ERROR, "raftcoord.stalls"):
            await let_pass(40)
        assert scene.finds == []
        await let_pass(3)
        assert len(scene.lines()) == 2


async def test_names_cannot_forge_a_line_or_an_escape_sequence(scene: Scene) -> None:
    name = "a\nlong_hold \x1b[2J\u202e %s {0}"
    async with scene.running():
        holder, waiter = await scene.client(name), await scene.client(name)
        await scene.hang(aio.Lock(name, holder), name)
        await scene.hang(aio.Lock(name, waiter))
        await let_pass(35)
        texts = scene.lines() + notes(await timeout_of(aio.Lock(name, scene.web).hold(timeout=1)))
        assert len(texts) == 3
        assert all(text.isprintable() and "%s {0}" in text for text in texts)


@pytest.mark.parametrize(
    ("module", "bound", "finds", "lines"),
    [
        (stall_monitor, "OBJECTS_MAX", 2, 2),
        (stall_monitor, "REPORTS_MAX", 3, 2),
        (holder_lookups, "LOOKUPS_MAX", 2, 2),
        (holder_lookups, "NAMES_MAX", 3, 3),
    ],
)
async def test_tables_are_bounded(
    scene: Scene, monkeypatch: pytest.MonkeyPatch, module: object, bound: str, finds: int, lines: int
) -> None:
    monkeypatch.setattr(module, bound, 2)
    async with scene.running():
        await scene.hang(aio.MultiLock([1, 2, 3], await scene.client("quiet", reports_stalls=False)))
        await scene.hang(aio.MultiLock([1, 2, 3], scene.web))
        await let_pass(40)
        assert (len(scene.finds), len(scene.lines())) == (finds, lines)
        assert (scene.finds[0][2] == scene.finds[-1][2]) == (bound != "NAMES_MAX")


async def test_full_report_table_makes_room_after_the_quiet_time(
    scene: Scene, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(stall_monitor, "REPORTS_MAX", 1)
    monkeypatch.setattr(stall_monitor, "QUIET_S", 20)
    async with scene.running():
        for name in ("first", "second"):
            scene.start(aio.Barrier(name, 2, scene.web).wait())
        await let_pass(60)
        assert [line.split()[2] for line in scene.lines()] == ["name='first'", "name='second'"]


# Timeout errors


@pytest.mark.parametrize(("kind", "block"), BLOCKS.values(), ids=BLOCKS)
async def test_timeout_names_the_holder_in_a_note(scene: Scene, kind: str, block: Any) -> None:
    async with scene.running():
        await scene.hang(block(scene.exporter))
        assert notes(await timeout_of(block(scene.web, 0.9))) == []
        assert scene.finds == []
        await let_pass(2)
        error = await timeout_of(block(scene.web, 1))
        assert type(error) is CallTimeout
        assert str(error).endswith(" was not acquired within 1 s")
        expected = [f"{kind} 'ledger' is held by 'exporter' (session N), last granted 4 s ago"]
        assert notes(error) == notes(pickle.loads(pickle.dumps(error))) == expected  # noqa: S301


async def test_failed_acquire_looks_up_the_holder_only_for_a_block(scene: Scene) -> None:
    async with scene.running():
        await scene.hang(aio.Election("leader", client=scene.exporter))
        election = aio.Election("leader", client=scene.web)
        assert (await election.acquire(timeout=1), scene.finds) == (False, [])
        assert notes(await timeout_of(election.hold(timeout=0))) == []
        assert "'exporter'" in notes(await timeout_of(election.hold(timeout=1)))[0]


async def test_timeouts_share_a_lookup_and_state_its_age(scene: Scene) -> None:
    async with scene.running():
        await scene.hang(aio.Lock("ledger", await scene.client("exporter", reports_stalls=False)))
        lock = aio.Lock("ledger", scene.web)
        errors = await asyncio.gather(*(timeout_of(lock.hold(timeout=1)) for _ in range(5)))
        assert all("is held by" in notes(error)[0] for error in errors)
        assert notes(await timeout_of(lock.hold(timeout=29))) == [
            "lock 'ledger' was held by 'exporter' (session N) when checked 29 s ago"
        ]
        assert len(scene.finds) == 1
        assert "is held by" in notes(await timeout_of(lock.hold(timeout=1)))[0]
        assert len(scene.finds) == 2


@pytest.mark.parametrize(("held", "rest"), [(3, []), (5, ["and 2 more"])])
async def test_note_of_a_multilock_lists_a_few_held_locks(scene: Scene, held: int, rest: list[str]) -> None:
    async with scene.running():
        await scene.hang(aio.MultiLock(range(1, held + 1), scene.exporter))
        await scene.hang(aio.MultiLock([0, 1], scene.exporter))  # lock 0 has a waiter, but no holder
        [note] = notes(await timeout_of(aio.MultiLock(range(9), scene.web).hold(timeout=1)))
        assert [line.partition(" is held")[0] for line in note.split("\n")] == [
            *("lock 1", "lock 2", "lock 3"),
            *rest,
        ]


async def _slow(find: Callable[[], Response]) -> tuple[int, Any]:
    await let_pass(4)
    return await find()


async def _denied(find: Callable[[], Response]) -> tuple[int, Any]:
    return Code.UNKNOWN_OPERATION, "no such operation"


async def _unanswered(find: Callable[[], Response]) -> tuple[int, Any]:
    raise NoAnswer("no leader")


@pytest.mark.parametrize("lookup", [_slow, _denied, _unanswered])
async def test_failed_lookup_changes_no_outcome_and_is_not_repeated(scene: Scene, lookup: Any) -> None:
    async with scene.running():
        await scene.hang(aio.Lock("ledger", scene.exporter))
        scene.find_instead = lookup
        for _ in range(2):
            started_at = jumping_loop().time()  # virtual time
            error = await timeout_of(aio.Lock("ledger", scene.web).hold(timeout=1))
            assert jumping_loop().time() - started_at < 1.3
            assert (type(error), notes(error), len(scene.finds)) == (CallTimeout, [], 1)


async def test_closing_during_the_lookup_changes_no_outcome(scene: Scene) -> None:
    async with scene.running():
        await scene.hang(aio.Lock("ledger", scene.exporter))
        scene.find_instead = lambda find: (scene.start(scene.web.close()), _slow(find))[1]
        error = await timeout_of(aio.Lock("ledger", scene.web).hold(timeout=1))
        assert (type(error), notes(error), len(scene.finds)) == (CallTimeout, [], 1)


async def test_simulated_client_neither_looks_up_nor_logs(scene: Scene) -> None:
    async with scene.running(reports_stalls=False):
        await scene.hang(aio.Lock("ledger", scene.exporter))
        scene.start(aio.Barrier("epoch", 2, scene.web).wait())
        assert notes(await timeout_of(aio.Lock("ledger", scene.web).hold(timeout=40))) == []
        assert (scene.finds, scene.lines()) == ([], [])
