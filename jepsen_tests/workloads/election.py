"""Leader election workload: there is at most one leader at a time, and every client can read it."""

from collections.abc import Iterable, Sequence
from typing import Any, Final

from jepsen_tests.clients.worker import Refused, Worker
from jepsen_tests.history import Call
from jepsen_tests.workloads.holding import WAIT_S, check_releases, check_shares, hold, release
from jepsen_tests.workloads.workload import Finding, Problem, group_by_key
from simulator.checks.mutual_exclusion import Grant, Share

_WIN: Final = "acquire_lead"
_RESIGN: Final = "release_lead"
_READ: Final = "leader"
_READ_SHARE: Final = 0.4


def _shares(record: Any) -> list[Share]:
    return [Share(record.name)]


_GRANTS: Final = {_WIN: Grant(_RESIGN, _shares)}


class Election:
    """Campaigns with a unique number, which other clients read while the candidate is the leader."""

    description = "leader elections, with reads of the current leader"

    async def step(self, worker: Worker) -> None:
        key = worker.key("election")
        if worker.rng.random() < _READ_SHARE:
            await _read(worker, key)
            return
        number = worker.new_value()
        election = await worker.objects.make_handle("Election", key, number)
        campaign = _campaign(worker, election, number, WAIT_S)
        won = await worker.call(_WIN, key, number, campaign, requests=3)  # it also sets and deletes the value
        if won.is_ok:
            await hold(worker)
            await release(worker, election, _RESIGN, key, won)

    async def final_read(self, worker: Worker, keys: dict[str, set[str]]) -> None:
        """Check that no election still has a leader, and that a new candidate wins immediately."""
        for key in sorted(keys.get(_WIN, set())):
            await _read(worker, key)
            election = await worker.objects.make_handle("Election", key, 0)
            won = await worker.call(_WIN, key, 0, _campaign(worker, election, 0, 0))
            if won.is_ok:
                await _read(worker, key)
                await release(worker, election, _RESIGN, key, won)

    def check(self, calls: Sequence[Call]) -> Iterable[Finding]:
        yield from check_releases(calls)
        yield from check_shares(calls, _GRANTS)
        for key, key_calls in group_by_key(calls, {_WIN, _RESIGN, _READ}).items():
            yield from _check_reads(key, key_calls)


async def _campaign(worker: Worker, election: Any, number: int, timeout_s: float) -> list[int]:
    if not await worker.objects.invoke(election.acquire, timeout=timeout_s):
        raise Refused("another candidate is the leader")
    return [await worker.objects.get_attribute(election, "fence"), number]


async def _read(worker: Worker, key: str) -> None:
    election = await worker.objects.make_handle("Election", key)
    await worker.call(_READ, key, None, worker.objects.invoke(election.leader))


def _check_reads(key: str, calls: Sequence[Call]) -> Iterable[Problem]:
    """Check each read of the leader against the campaigns.

    The reported candidate must possibly have led during the read. A candidate that certainly led throughout
    the read must be the one reported.
    """
    candidates = {call.value: call for call in calls if call.f == _WIN}
    resigned = {call.value[1]: call for call in calls if call.f == _RESIGN and call.type == "ok"}
    for read in calls:
        if read.f != _READ or read.type != "ok" or read.returned_at is None:
            continue
        if read.is_final and read.result:
            yield Problem(
                what=key, text=f"a leader remains after all other sessions ended: {read}", calls=[read]
            )
        if read.result is not None:
            candidate, end = candidates.get(read.result), resigned.get(read.result)
            is_late = end is not None and (end.returned_at or 0) < read.called_at
            if candidate is None or candidate.called_at > read.returned_at or is_late:
                yield Problem(what=key, text=f"{read.result} was not the leader during {read}", calls=[read])
        for number, end in resigned.items():
            since = candidates[number].returned_at
            leads = since is not None and since < read.called_at and read.returned_at < end.called_at
            if leads and read.result != number:
                yield Problem(what=key, text=f"{number} was the leader throughout {read}", calls=[read, end])


WORKLOAD: Final = Election()
