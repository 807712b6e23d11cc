"""The versions that a cluster can have, and what this release knows of them.

A cluster's version is a number in its log. It decides what replicas may write for each other: entries of the
log, snapshots, messages. `raftcoord upgrade` raises it once every replica runs a release that knows the next
one. Until then every replica can go back to its old release.

How to change something that replicas share:
  1. Add the name of the coming release to `THIS_RELEASE.brought`. That makes a new version.
  2. A new operation states it as its `since`. No field of an existing operation changes: make a new one.
  3. Where an existing operation has another effect, or a snapshot another form, code asks for
     `Context.version`, and does what it always did in clusters of an older version. Add a named version
     gate below for the comparison.
  4. A new type of values states it as its `since` (`extensions.py`).
  5. All that the machine answers is state, since sessions store their answers. So its texts never change
     either: `tests/unit/machine/test_machine_answer_texts.py` lists them. Write better words into the client.
  6. A wider bound needs a new version: an older release refuses an entry that is beyond its own bound, and
     stops. Write the new bound into the field, and let the leader keep to the old one until the cluster's
     version rose (`requests.version_needed`). Bounds never get narrower: replicas read old entries again.
  7. The machine's own limits, such as `SESSIONS_MAX` or `WAITERS_PER_OBJECT_MAX`, decide what it answers. To
     change one, up or down, do as in 3.
  8. Files in the data folder and messages between replicas have versions of their own. If one changes, a
     release must know both forms, and write the old one until the cluster's version rose.

Invariants:
  1. A version has one meaning for ever, and a release knows all versions up to its newest one.
"""

from __future__ import annotations

from typing import Final

import msgspec

from raftcoord.version import __version__

# Version gates: the first cluster version with each behaviour. Compare only as `version >= X_SINCE` or
# `version < X_SINCE`. A gate never changes and is never removed, because replicas replay old log entries.

# Version 2 (release 0.2.0).
REVISION_TIMES_SINCE: Final = 2  # the machine records when it issued each revision
WAIT_START_TIMES_SINCE: Final = 2  # a waiter records when its wait started
BATCHED_CLEANUP_SINCE: Final = 2  # session cleanup and expiry do a bounded amount of work per batch
ITEM_HEADERS_SINCE: Final = 2  # queue items can have headers, which `ClaimLabelled` returns
DEAD_LETTER_CHECK_SINCE: Final = 2  # naming a dead-letter queue without `deliveries_max` is refused
SIGNED_ADD_SINCE: Final = 2  # `add` overflows above the signed 64-bit range, not the unsigned range
DELETE_REVISION_SINCE: Final = 2  # deleting a variable consumes a revision
STAMPED_SINCE: Final = 2  # new journal files use the stamped format
FOLDERS_SINCE: Final = 2  # membership entries record where each data directory is

# Version 3 (release 0.3.0).
BOUNDED_WAIT_QUEUES_SINCE: Final = 3  # wait queues and broadcast waiters have tighter bounds
READER_QUOTA_SINCE: Final = 3  # sessions of read-only tokens have their own quota
STABLE_ITEM_ORDER_SINCE: Final = 3  # a requeued item keeps its original position and its expiry
CUMULATIVE_PUT_CHECK_SINCE: Final = 3  # a transaction checks each put together with its earlier puts
DEFERRED_WAKEUPS_SINCE: Final = 3  # a transaction serves waiters only after all of its changes
TRANSACTION_VALUE_LIMIT_SINCE: Final = 3  # a transaction puts or publishes at most `BATCH_ITEMS_MAX` values
COMMIT_IN_ORDER_SINCE: Final = 3  # `CommitInOrder` can change one object several times
BOUNDED_COMPARISON_SINCE: Final = 3  # comparing values has a budget of decoded parts per command
GUARDED_SINCE: Final = 3  # a replica reveals nothing to a peer before the peer has authenticated
STANDBY_SINCE: Final = 3  # replicas accept standby connections from clients


class Release(msgspec.Struct, frozen=True):
    """A release, as far as other releases are concerned.

    Attributes:
        name: such as "0.1.0".
        brought: the first release that knew each version, from version 1 on.
    """

    name: str
    first_releases: tuple[str, ...]

    @property
    def max_version(self) -> int:
        """The newest version that this release knows."""
        return len(self.first_releases)

    def upgrade_message(self, release: str, version: int) -> str:
        """Return what to do if the cluster has a version that this release does not know."""
        return (
            f"the cluster has version {version}, and raftcoord {self.name} knows versions up to "
            f"{self.max_version}: install raftcoord {release} or newer on this host, and start the replica again"
        )


THIS_RELEASE: Final = Release(__version__, first_releases=("0.1.0", "0.2.0", "0.3.0"))
