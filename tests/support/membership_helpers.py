"""Helpers for membership change tests: add replicas and wait for their promotion."""

from functools import partial

from raftcoord.members.membership import MembershipChange, add_member
from tests.support.autojump_loop import until
from tests.support.engine_cluster import Cluster, Member


def add(name: str, member: Member, *, learner: bool = False) -> MembershipChange:
    return partial(add_member, name=name, address=member.address, learner=learner)


def voters(member: Member) -> list[str]:
    return member.engine._recovered.membership_log.latest.voters


async def until_voter(member: Member) -> None:
    """Wait until a replica is a voter according to its own log."""
    await until(lambda: member.engine.status().standing == "voter")


async def join(running: Cluster, name: str, known: Member) -> Member:
    """Add a replica through the member `known`, and wait until it is a voter."""
    newcomer = await running.member(name, known.address)
    await running.change(add(name, newcomer))
    await until_voter(newcomer)
    return newcomer


async def until_voter_count(running: Cluster, count: int) -> None:
    """Wait until every running replica sees `count` voters."""
    await until(lambda: {len(voters(member)) for member in running.running} == {count})


class SteadyLog:
    """Fake journal and replication of a leader under steady load. One follower responds per turn.

    Attributes:
        last_index, commit_index, match: the log's indexes, and each follower's match index.
        changes: the membership changes that were appended.
    """

    def __init__(self, followers: str) -> None:
        self.connected = set(followers)
        self.last_index = self.commit_index = 100
        self.match = dict.fromkeys(followers, 100)
        self.heard_at = dict.fromkeys(followers, 0.0)
        self.changes: list[bytes] = []

    def answer(self, follower: str, now: float) -> None:
        if follower == "b":  # commits the pending entry, and the next one is sent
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
