"""Helpers for membership change tests: add replicas and wait for their promotion."""

from __future__ import annotations

from functools import partial

from autojump_loop import until
from engine_cluster import Cluster, Member

from raftcoord.members.membership import MembershipChange, add_member


def add(name: str, member: Member, *, learner: bool = False) -> MembershipChange:
    return partial(add_member, name=name, address=member.address, learner=learner)


def voters(member: Member) -> list[str]:
    return member.engine._recovered.membership_log.latest.voters


async def votes(member: Member) -> None:
    """Wait until a replica is a voter, by its own log."""
    await until(lambda: member.engine.status().standing == "voter")


async def join(running: Cluster, name: str, known: Member) -> Member:
    """Add a replica that knows one member, and wait until it votes."""
    newcomer = await running.member(name, known.address)
    await running.change(add(name, newcomer))
    await votes(newcomer)
    return newcomer


async def all_see(running: Cluster, count: int) -> None:
    """Wait until every running replica counts so many voters."""
    await until(lambda: {len(voters(member)) for member in running.running} == {count})


class SteadyLog:
    """Journal and replication of a leader to which clients write: each turn brings the answer of one replica.

    Attributes:
        last_index, commit_index, match: of the log, and of each follower.
        changes: what was logged to change the members.
    """

    def __init__(self, followers: str) -> None:
        self.connected = set(followers)
        self.last_index = self.commit_index = 100
        self.match = dict.fromkeys(followers, 100)
        self.heard_at = dict.fromkeys(followers, 0.0)
        self.changes: list[bytes] = []

    def answer(self, follower: str, now: float) -> None:
        if follower == "b":  # commits what was written, and the next entry goes out
            self.commit_index = self.match[follower] = self.last_index
            self.last_index += 1
        else:
            self.match[follower] = self.last_index - 1
        self.heard_at[follower] = now

    def match_index(self, peer: str) -> int:
        return self.match[peer]

    def last_response_at(self, peer: str) -> float:
        return self.heard_at[peer]

    def append(self, command: bytes) -> int:
        self.changes.append(command)
        return self.last_index + 1
