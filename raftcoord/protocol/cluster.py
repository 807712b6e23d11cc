"""The leader's operations that are about the whole cluster: its version, its numbers, and comparisons."""

from __future__ import annotations

from typing import Annotated, ClassVar, Final

from msgspec import Meta

from raftcoord.protocol.operation import SEQUENCE_MAX, Counter, Duration, LeaderOperation

REPLICAS_MAX: Final = 1000
DIGEST_BYTES: Final = 32


class RaiseVersion(LeaderOperation[int], tag=9):
    """Raise the cluster's version. Answers with the version.

    `release` is the first release that knows it. This form never changes: older releases must be able to read
    what they lack.
    """

    label: ClassVar[str] = "cluster_raise_version"
    version: Annotated[int, Meta(ge=1, le=SEQUENCE_MAX)]
    release: Annotated[str, Meta(max_length=64)]


class BeginComparison(LeaderOperation[int], tag=11):
    """Name this point of the log as the one at which replicas compare their states. Answers with its number.

    `runs` names the processes that take part. So a replica that replays its log later does not compare again.
    """

    label: ClassVar[str] = "cluster_begin_comparison"
    runs: Annotated[list[Counter], Meta(max_length=REPLICAS_MAX)]


class EndComparison(LeaderOperation[None], tag=12):
    """State the hash of a majority, and how many have another one. Each of these must stop."""

    label: ClassVar[str] = "cluster_end_comparison"
    number: Counter
    digest: Annotated[bytes, Meta(min_length=DIGEST_BYTES, max_length=DIGEST_BYTES)]
    different: Annotated[int, Meta(ge=0, le=REPLICAS_MAX)] = 0


class BeginCluster(LeaderOperation[None], tag=13):
    """Begin a new cluster: its log has this before the first session.

    `identity` tells its replicas from those of others, also after it was restored from a backup. If it is 0,
    another cluster may take its place at the same addresses. Programs may still have fences and offsets of
    the one before it: so all numbers are above `number`.
    """

    label: ClassVar[str] = "cluster_begin_cluster"
    identity: Counter
    number: Counter = 0


class NoteBackup(LeaderOperation[None], tag=15):
    """Note that a backup was taken so long ago, and is good."""

    label: ClassVar[str] = "cluster_note_backup"
    since: ClassVar[int] = 2
    ago_ms: Duration
