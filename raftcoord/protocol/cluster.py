"""Cluster-wide leader operations: bootstrap, upgrades, corruption checks, backup records and the epoch."""

from typing import Annotated, ClassVar, Final

from msgspec import Meta

from raftcoord.protocol.operation import SEQUENCE_MAX, Counter, Duration, LeaderOperation

REPLICAS_MAX: Final = 1000
DIGEST_BYTES: Final = 32


class RaiseVersion(LeaderOperation[int], tag=9):
    """Raise the cluster version. Returns the resulting version.

    `release` is the first release that supports `version`. This format never changes, so that an older
    release can report which release it needs.
    """

    label: ClassVar[str] = "cluster_raise_version"
    version: Annotated[int, Meta(ge=1, le=SEQUENCE_MAX)]
    release: Annotated[str, Meta(max_length=64)]


class BeginComparison(LeaderOperation[int], tag=11):
    """Start a corruption check: replicas hash their state at this log position. Returns the check's number.

    `runs` lists the run ids of the participating processes, so that a restarted replica does not repeat the
    check when it replays its log.
    """

    label: ClassVar[str] = "cluster_begin_comparison"
    runs: Annotated[list[Counter], Meta(max_length=REPLICAS_MAX)]


class EndComparison(LeaderOperation[None], tag=12):
    """Finish a corruption check with the quorum's state hash. A replica with a different hash must stop.

    `different` is the number of such replicas.
    """

    label: ClassVar[str] = "cluster_end_comparison"
    number: Counter
    digest: Annotated[bytes, Meta(min_length=DIGEST_BYTES, max_length=DIGEST_BYTES)]
    different: Annotated[int, Meta(ge=0, le=REPLICAS_MAX)] = 0


class BeginCluster(LeaderOperation[None], tag=13):
    """Bootstrap a cluster. This command precedes the first session in the log.

    `identity` distinguishes the cluster from others and survives a restore. With an identity of 0, another
    cluster may replace this one at the same addresses. Clients may still have fencing tokens and offsets from
    a predecessor cluster, so the global counter starts above `number`.
    """

    label: ClassVar[str] = "cluster_begin_cluster"
    identity: Counter
    number: Counter = 0


class NoteBackup(LeaderOperation[None], tag=15):
    """Record that a valid backup was taken `ago_ms` ago."""

    label: ClassVar[str] = "cluster_note_backup"
    since: ClassVar[int] = 2
    ago_ms: Duration


class SetEpoch(LeaderOperation[None], tag=31):
    """Record the wall-clock time, in Unix milliseconds, that corresponds to cluster time 0.

    The epoch increases while cluster time stands still. With `after_outage`, all queue delays are shortened
    by the increase since the previous record.
    """

    label: ClassVar[str] = "cluster_set_epoch"
    since: ClassVar[int] = 4
    epoch_ms: Counter
    after_outage: bool


class SetEpochRange(SetEpoch, tag=30):
    """Like `SetEpoch`, for an epoch that is only known to lie between `epoch_ms` and `epoch_ms_max`.

    The next outage counts from `epoch_ms_max`, so a clock that is corrected meanwhile shortens no delay.
    """

    label: ClassVar[str] = "cluster_set_epoch_range"
    since: ClassVar[int] = 5
    epoch_ms_max: Counter
