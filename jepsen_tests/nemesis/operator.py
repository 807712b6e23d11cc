"""Operator actions: runs the commands from the manual and waits for their effect.

All commands are idempotent, so a command that fails because of another fault is retried.
"""

import asyncio
import time
from collections.abc import Awaitable, Callable
from typing import Final

from jepsen_tests.command_line import CommandResult, run_command
from jepsen_tests.hosts.cluster import BackupRecord, Cluster
from jepsen_tests.hosts.replica import POLL_INTERVAL_S, Replica
from jepsen_tests.log_messages import REMOVED
from jepsen_tests.nemesis.family import InvariantViolated, NoEffect
from raftcoord.admin.admin import Admin
from raftcoord.protocol.errors import RaftcoordError

TIMEOUT_S: Final = 40.0  # long enough for several consecutive faults of other families


async def wait_until(
    condition: Callable[[], Awaitable[bool]], what: str, timeout_s: float = TIMEOUT_S
) -> None:
    """Poll `condition` until it holds. On timeout, raise `InvariantViolated` with the description `what`."""
    deadline = time.monotonic() + timeout_s
    while not await condition():
        if time.monotonic() > deadline:
            raise InvariantViolated(f"timed out after {timeout_s:g} s waiting until {what}")
        await asyncio.sleep(POLL_INTERVAL_S)


async def command(cluster: Cluster, *arguments: str) -> CommandResult:
    """Run a `raftcoord` command against the cluster."""
    return await asyncio.to_thread(run_command, "--address", cluster.address, *arguments)


async def retry_command(cluster: Cluster, *arguments: str) -> str:
    """Retry a command until it succeeds, and return its output."""
    deadline = time.monotonic() + TIMEOUT_S
    while (result := await command(cluster, *arguments)).code:
        if time.monotonic() > deadline:
            raise InvariantViolated(f"raftcoord {' '.join(arguments)}: {result.text}")
        await asyncio.sleep(POLL_INTERVAL_S)
    return result.text


async def back_up(cluster: Cluster, first: Replica) -> None:
    """Take a backup, contacting `first` before the others, and register it to be checked after the run."""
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
                raise InvariantViolated(f"backup failed: {error}") from None
            await asyncio.sleep(POLL_INTERVAL_S)
            continue
        cluster.backups.append(BackupRecord(path, started_ns, time.monotonic_ns()))
        return


async def verify(cluster: Cluster) -> None:
    """Run the corruption check until every replica participates.

    Raises:
        InvariantViolated: the replicas' states differ.
        NoEffect: some replicas did not participate in time, and no difference was found.
    """
    deadline, reason = time.monotonic() + TIMEOUT_S, ""
    while time.monotonic() < deadline:
        try:
            found = await asyncio.to_thread(Admin(cluster.address).verify)
        except RaftcoordError as error:
            reason = str(error)
        else:
            if found.different:
                raise InvariantViolated(f"the corruption check found diverged replicas: {found}")
            if found.majority and not found.skipped:  # a replica that is writing a snapshot is skipped
                return
            reason = str(found)
        await asyncio.sleep(POLL_INTERVAL_S)
    raise NoEffect(f"the corruption check did not complete: {reason}")


async def wait_for_stable_membership(cluster: Cluster) -> None:
    """Wait until all replicas are voters and no membership change is pending."""

    async def is_settled() -> bool:
        leader = await cluster.leader()
        status = None if leader is None else await leader.status()
        return status is not None and cluster.is_membership_stable(status)

    await wait_until(is_settled, f"{', '.join(replica.name for replica in cluster.replicas)} are voters")


async def add(cluster: Cluster) -> Replica:
    """Add a member on a new host, and wait until it is a voter."""
    new_member = cluster.add()
    await retry_command(cluster, "member", "add", new_member.member, "--peer", new_member.peer)
    new_member.start()
    await wait_for_stable_membership(cluster)
    return new_member


async def remove(cluster: Cluster, replica: Replica) -> None:
    """Remove a member, and wait for its process to exit."""
    cluster.remove(replica)
    await retry_command(cluster, "member", "remove", replica.member)
    await wait_for_stable_membership(cluster)
    await wait_for_exit(replica)


async def wait_for_exit(replica: Replica) -> None:
    """Wait for a removed replica to exit, and check that it logged the reason."""

    async def has_ended() -> bool:
        # A replica that another nemesis has killed learns of its removal only after its restart.
        return replica.pid is None and (not replica.awaits_restart or REMOVED in replica.log_text())

    await wait_until(has_ended, f"the removed replica {replica.name} exits")
    if REMOVED not in replica.log_text():
        raise InvariantViolated(f"{replica.name} exited without logging that it was removed")


async def replace(cluster: Cluster, old: Replica) -> Replica:
    """Replace a member, running or lost, with a new host, and wait until the new replica is a voter."""
    cluster.remove(old)
    new_member = cluster.add(old.member)
    await retry_command(cluster, "member", "replace", old.member, "--peer", new_member.peer)
    new_member.start()
    await wait_for_stable_membership(cluster)
    return new_member
