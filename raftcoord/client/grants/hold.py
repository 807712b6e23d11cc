"""The client's record of one grant. `holdings.py` keeps the records of a handle."""

import asyncio
from collections.abc import Sequence
from typing import Any

from msgspec import Struct, field

from raftcoord.client.current import jobs
from raftcoord.client.process.call_owner import Owner, is_running
from raftcoord.client.session.interface import SessionAccess
from raftcoord.client.session.state import ClientSession


class Hold(Struct, frozen=True, eq=False):
    """The client's record of one grant. Valid while its session lives, and only in the acquiring process.

    `kind` and `key` identify the object. `detail` is extra data that depends on the object kind. A hold
    of several objects has an empty `key`, and their keys as its `detail`.
    """

    fence: int
    session: ClientSession
    core: SessionAccess
    owner: Owner
    kind: str
    key: bytes
    detail: Any = None
    job: jobs.Job | None = field(default_factory=jobs.current.get)

    @property
    def keys(self) -> Sequence[bytes]:
        return (self.key,) if self.key else self.detail

    @property
    def holds(self) -> Sequence[Hold]:
        """The holds that this record stands for in the core. A run of claims has several."""
        return (self,)

    def is_alive(self) -> bool:
        return self.core.is_alive(self.session)

    def has_outlived_job(self) -> bool:
        """Whether the owner is a pooled thread that has finished the job that acquired this hold."""
        # A task that the job has started on the loop thread inherits the job, but goes on by itself.
        return not (self.job is None or isinstance(self.owner, asyncio.Future) or self.job.is_running())

    def describe_owner(self) -> str:
        """Name the job, task or thread that acquired this hold, and say if it has ended. For logs."""
        if isinstance(self.owner, asyncio.Future):
            label = f"task {self.owner.get_name()}"
        else:
            label = f"thread {self.owner.name}" if self.job is None else self.job.label
        has_ended = self.has_outlived_job() or not is_running(self.owner)
        return f"{label:.200}, which has ended" if has_ended else f"{label:.200}"
