"""What an operator does: the commands of the manual, each until it succeeds, and a look at what came of it.

Every command may be repeated. So one that fails because of another fault is given again.
"""

from __future__ import annotations

import asyncio
import time
from collections.abc import Awaitable, Callable
from typing import Final

from jepsen_tests.command_line import CommandResult, run_command
from jepsen_tests.hosts.cluster import BackupRecord, Cluster
from jepsen_tests.hosts.replica import POLL_INTERVAL_S, Replica
from jepsen_tests.nemesis.family import InvariantViolated, NoEffect
from raftcoord.admin.admin import Admin
from raftcoord.protocol.errors import RaftcoordError

TIMEOUT_S: Final = 40.0  # other faults may last for some seconds, one after the other


async def wait_until(
    condition: Callable[[], Awaitable[bool]], what: str, timeout_s: float = TIMEOUT_S
) -> None:
    """Wait until a condition holds. Raises Broken if it does not in time; `what` names it."""
    deadline = time.monotonic() + timeout_s
    while not await condition():
        if time.monotonic() > deadline:
            raise InvariantViolated(f"after {timeout_s:g} s still not: {what}")
        await asyncio.sleep(POLL_INTERVAL_S)


async def command(cluster: Cluster, *arguments: str) -> CommandResult:
    """Run a command of `raftcoord` for this cluster."""
    return await asyncio.to_thread(run_command, "--address", cluster.address, *arguments)


async def retry_command(cluster: Cluster, *arguments: str) -> str:
    """Give a command until it succeeds, and return what it prints."""
    deadline = time.monotonic() + TIMEOUT_S
    while (result := await command(cluster, *arguments)).code:
        if time.monotonic() > deadline:
            raise InvariantViolated(f"raftcoord {' '.join(arguments)}: {result.text}")
        await asyncio.sleep(POLL_INTERVAL_S)
    return result.text


async def back_up(cluster: Cluster, first: Replica) -> None:
    """Take a backup, and ask this replica first. The run restores it afterwards, and judges what is in it."""
    path = cluster.directory / f"{len(cluster.backups)}.backup"
    others = [replica.address for replica in cluster.replicas if replica is not first]
    admin = Admin([first.address, *others])
    deadline = time.monotonic() + TIMEOUT_S
    while True:
        started_ns = time.monotonic_ns()
        try:
            await asyncio.to_thread(admin.backup, path)
        except RaftcoordError as error:
            if time.monotonic() > deadline:
                raise InvariantViolated(f"no backup: {error}") from None
            await asyncio.sleep(POLL_INTERVAL_S)
            continue
        cluster.backups.append(BackupRecord(path, started_ns, time.monotonic_ns()))
        return


async def verify(cluster: Cluster) -> None:
    """Have all replicas compare their states, until each of them takes part.

    Raises:
        Broken: they differ.
        NoEffect: some did not take part in time, and nothing is known to be wrong.
    """
    deadline, reason = time.monotonic() + TIMEOUT_S, ""
    while time.monotonic() < deadline:
        try:
            found = await asyncio.to_thread(Admin(cluster.address).verify)
        except RaftcoordError as error:
            reason = str(error)
        else:
            if found.different:
                raise InvariantViolated(f"the replicas say that their states differ: {found}")
            if found.majority and not found.skipped:  # one that writes a snapshot takes no part
                return
            reason = str(found)
        await asyncio.sleep(POLL_INTERVAL_S)
    raise NoEffect(f"the replicas did not compare their states: {reason}")


async def wait_for_stable_membership(cluster: Cluster) -> None:
    """Wait until all replicas vote, and no order is open."""

    async def is_settled() -> bool:
        leader = await cluster.leader()
        status = None if leader is None else await leader.status()
        return status is not None and cluster.is_membership_stable(status)

    await wait_until(is_settled, f"{', '.join(replica.name for replica in cluster.replicas)} vote")


async def wait_for_all_up(cluster: Cluster) -> None:
    """Wait until every replica follows the same leader."""

    async def are_up() -> bool:
        statuses = await cluster.statuses()
        leaders = {status["leader"] for status in statuses.values()}
        return len(statuses) == len(cluster.replicas) and len(leaders) == 1 and all(leaders)

    await wait_until(are_up, f"{', '.join(replica.name for replica in cluster.replicas)} follow one leader")


async def add(cluster: Cluster) -> Replica:
    """Let a new machine join, and wait until it votes."""
    new_member = cluster.add()
    await retry_command(cluster, "member", "add", new_member.member, "--peer", new_member.peer)
    new_member.start()
    await wait_for_stable_membership(cluster)
    return new_member


async def remove(cluster: Cluster, replica: Replica) -> None:
    """Remove a member, which has to end by itself and stay out."""
    cluster.remove(replica)
    await retry_command(cluster, "member", "remove", replica.member)
    await wait_for_stable_membership(cluster)
    await wait_for_exit(replica)


async def wait_for_exit(replica: Replica) -> None:
    """Wait for the end of a replica that was removed."""

    async def has_ended() -> bool:
        return replica.pid is None

    await wait_until(has_ended, f"{replica.name} ends, which was removed")
    if "was removed from its cluster" not in replica.log_text():
        raise InvariantViolated(f"{replica.name} was removed, and did not say so")


async def replace(cluster: Cluster, old: Replica) -> Replica:
    """Let another machine take the place of a member, which may be lost; wait until it votes."""
    cluster.remove(old)
    new_member = cluster.add(old.member)
    await retry_command(cluster, "member", "replace", old.member, "--peer", new_member.peer)
    new_member.start()
    await wait_for_stable_membership(cluster)
    return new_member


async def replace_data_dir(cluster: Cluster, replica: Replica) -> None:
    """Replace a replica whose folder is of no use by one with an empty folder, on the same machine."""
    await replica.stop()
    await retry_command(cluster, "member", "replace", replica.member, "--peer", replica.peer)
    cluster.reset_data_dir(replica)
    replica.start()
    await wait_for_stable_membership(cluster)
