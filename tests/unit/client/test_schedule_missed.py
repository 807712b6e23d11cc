"""How a client catches up on missed scheduled runs in a cluster at version 2."""

from __future__ import annotations

from types import SimpleNamespace
from typing import Any, Literal

import pytest

from raftcoord import aio
from raftcoord.objects.queue.operations import Put
from raftcoord.objects.schedule import compat_handle
from raftcoord.objects.store.operations import Commit, TimeOfDay
from raftcoord.objects.variable.operations import Get, Set
from raftcoord.protocol.errors import Code
from raftcoord.protocol.values import pack_value, unpack_value
from tests.support.fake_replica import Answers, Peer, Request, answer, connected, ok, scripted

MINUTE_MS = 60_000
LAST_MS = 1_790_000_040_000  # the last run, on a whole minute
TIMES = [LAST_MS + number * MINUTE_MS for number in range(1, 8)]


def _script(more: dict[Any, Any]) -> dict[Any, Any]:
    return {
        Get: lambda request: ok(request, [pack_value(LAST_MS), 1]),
        TimeOfDay: lambda request: ok(request, TIMES[-1] + 1),
        Commit: ok,
        **more,
    }


@pytest.fixture(autouse=True)
def _now(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(compat_handle, "time", SimpleNamespace(time=lambda: (TIMES[-1] + 1) / 1000))


def _runner(client: aio.Client, every: str, missed: Literal["last", "all"]) -> compat_handle.LegacyRunner:
    schedule = aio.Schedule("nightly", "jobs", every=every, missed=missed, client=client)
    plan = schedule._require_plan("run")
    return compat_handle.LegacyRunner(schedule, plan.times, plan.queue, plan.definition)


def _put(commit: Commit) -> list[int]:
    """Return the scheduled times of the items that the commit puts."""
    values = [unpack_value(value) for one in commit.changes if isinstance(one, Put) for value in one.values]
    return [round(value["due"].timestamp() * 1000) for value in values]


@connected(answers=scripted(_script({})))
async def test_schedule_missed_last_enqueues_only_latest_run(peer: Peer, client: aio.Client) -> None:
    await _runner(client, "10s", "last").put_due()
    [commit] = peer.asked(Commit)
    assert _put(commit) == TIMES[-1:]
    assert [unpack_value(one.value) for one in commit.changes if isinstance(one, Set)] == TIMES[-1:]


@connected(answers=scripted(_script({})))
async def test_schedule_missed_all_catches_up_in_doubling_batches(peer: Peer, client: aio.Client) -> None:
    runner = _runner(client, "1m", "all")
    for _ in range(4):
        await runner.put_due()
    commits = peer.asked(Commit)
    assert [_put(commit) for commit in commits] == [TIMES[:1], TIMES[:2], TIMES[:4], TIMES]
    # The schedule resumes after the last run that was put.
    noted = [unpack_value(one.value) for commit in commits for one in commit.changes if isinstance(one, Set)]
    assert noted == [TIMES[0], TIMES[1], TIMES[3], TIMES[-1]]


@connected()
async def test_schedule_catch_up_falls_back_to_one_run_if_queue_is_full(
    peer: Peer, client: aio.Client
) -> None:
    def accept_only_one(request: Request) -> Answers:
        return answer(request, Code.OK if len(_put(request.operation)) == 1 else Code.FULL)

    peer.answers = scripted(_script({Commit: accept_only_one}))
    runner = _runner(client, "1m", "all")
    for _ in range(3):
        await runner.put_due()
    assert [len(_put(commit)) for commit in peer.asked(Commit)] == [1, 2, 1]
