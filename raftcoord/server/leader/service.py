"""The life cycle of the services that run on the leader only, after etcd's `Lessor.Promote` and `Demote`."""

from typing import Protocol

from raftcoord.runtime.quiescence import Part


class LeaderService(Part, Protocol):
    """A component with work or state that belongs to one term of leadership.

    To add a service, list it in `Frontend._services_in_promotion_order`. It inherits `is_at_rest` from
    `Part`.
    """

    def promote(self) -> None:
        """Start the service: this replica is the leader, and has applied all entries of earlier terms."""

    def demote(self) -> None:
        """Stop the service and drop its state. May be called without a preceding `promote`."""
