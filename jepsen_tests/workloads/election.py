"""Elections: one leader at a time, and everybody can read who it is."""

from __future__ import annotations

from collections.abc import Iterable, Sequence
from typing import Any, Final

from jepsen_tests.clients.worker import Refused, Worker
from jepsen_tests.history import Call
from jepsen_tests.workloads.holding import WAIT_S, check_releases, check_shares, hold, release
from jepsen_tests.workloads.workload import Finding, Problem, by_key
from raftcoord.testing.simulation.checks.mutual_exclusion import Grant, Share

_WIN: Final = "acquire_lead"
_RESIGN: Final = "release_lead"
_READ: Final = "leader"
_READ_SHARE: Final = 0.4


def _shares(record: Any) -> list[Share]:
    return [Share(record.name)]


_GRANTS: Final = {_WIN: Grant(_RESIGN, _shares)}


class Election:
    """Candidates, each with a number that the others can read if it leads."""

    about = "elections, and who is said to lead"

    async def turn(self, worker: Worker) -> None:
        key = worker.key("election")
        if worker.rng.random() < _READ_SHARE:
            await _read(worker, key)
            return
        number = worker.new_value()
        election = await worker.objects.make("Election", key, number)
        won = await worker.call(_WIN, key, number, _win(worker, election, number, WAIT_S))
        if won.is_ok:
            await hold(worker)
            await release(worker, election, _RESIGN, key, won)

    async def read_finally(self, worker: Worker, keys: dict[str, set[str]]) -> None:
        """Nobody leads any more, and whoever asks first does."""
        for key in sorted(keys.get(_WIN, set())):
            await _read(worker, key)
            election = await worker.objects.make("Election", key, 0)
            won = await worker.call(_WIN, key, 0, _win(worker, election, 0, 0))
            if won.is_ok:
                await _read(worker, key)
                await release(worker, election, _RESIGN, key, won)

    def check(self, calls: Sequence[Call]) -> Iterable[Finding]:
        yield from check_releases(calls)
        yield from check_shares(calls, _GRANTS)
        for key, own in by_key(calls, {_WIN, _RESIGN, _READ}).items():
            yield from _check_reads(key, own)


async def _win(worker: Worker, election: Any, number: int, timeout_s: float) -> list[int]:
    if not await worker.objects.ask(election.acquire, timeout=timeout_s):
        raise Refused("somebody else leads")
    return [await worker.objects.look(election, "fence"), number]


async def _read(worker: Worker, key: str) -> None:
    election = await worker.objects.make("Election", key)
    await worker.call(_READ, key, None, worker.objects.ask(election.leader))


def _check_reads(key: str, calls: Sequence[Call]) -> Iterable[Problem]:
    """Whoever is said to lead may do so at that time; and who certainly leads all the time is said to."""
    candidates = {call.value: call for call in calls if call.f == _WIN}
    resigned = {call.value[1]: call for call in calls if call.f == _RESIGN and call.type == "ok"}
    for read in calls:
        if read.f != _READ or read.type != "ok" or read.answered_at is None:
            continue
        if read.is_final and read.answer:
            yield Problem(what=key, text=f"nobody else is left, and yet: {read}", calls=[read])
        if read.answer is not None:
            candidate, end = candidates.get(read.answer), resigned.get(read.answer)
            is_late = end is not None and (end.answered_at or 0) < read.called_at
            if candidate is None or candidate.called_at > read.answered_at or is_late:
                yield Problem(what=key, text=f"{read.answer} did not lead then: {read}", calls=[read])
        for number, end in resigned.items():
            since = candidates[number].answered_at
            leads = since is not None and since < read.called_at and read.answered_at < end.called_at
            if leads and read.answer != number:
                yield Problem(what=key, text=f"{number} led all the time: {read}", calls=[read, end])


WORKLOAD: Final = Election()
