"""Routes for variables and prefixes."""

from typing import Annotated, Any, ClassVar

from msgspec import UNSET, Meta, Struct, UnsetType

from raftcoord.http_api import responses
from raftcoord.http_api.errors import ApiError, from_status
from raftcoord.http_api.json_values import json_value
from raftcoord.http_api.leases import LeaseKind
from raftcoord.http_api.routes.base import (
    PAGE_SIZE_MAX,
    SAFE_INTEGER_MAX,
    WATCH_MS_DEFAULT,
    Call,
    Expected,
    GrantCall,
    Name,
    Namespace,
    Number,
    PageSize,
    Prefix,
    Text,
    Ttl,
    Value,
    Wait,
    WriteCall,
)
from raftcoord.objects.client.names import checked_prefix
from raftcoord.objects.store import operations as store
from raftcoord.objects.variable import operations as variable
from raftcoord.protocol.errors import Code
from raftcoord.protocol.operation import Operation
from raftcoord.protocol.values import pack_value


def _variable_conflict(current: Any) -> ApiError:
    revision = current[1] if current else 0
    message = f"the condition does not hold: the variable has revision {revision}"
    return ApiError("conflict", message, revision=revision)


class VariableGet(Call):
    """Read a variable."""

    path, returns, is_read = "variable/get", responses.VariableState, True
    example: ClassVar = {"name": "config/mode"}
    name: Name

    def operation(self, namespace: Namespace) -> Operation[Any]:
        return variable.Get(namespace.pack(self.name), wait=False)

    def result(self, payload: Any) -> Struct:
        return responses.VariableState(json_value(payload[0]), payload[1])

    def otherwise(self, code: int, payload: Any) -> Struct:
        return responses.VariableState(None, 0) if code == Code.UNSET else super().otherwise(code, payload)


class VariableWatch(VariableGet):
    """Wait for a variable to change.

    Returns the variable as soon as its revision differs from `revision`. Intermediate values may be skipped.
    """

    path, not_ready = "variable/watch", "unchanged"
    example: ClassVar = {"name": "config/mode", "revision": 0, "wait_ms": 1000}
    revision: Annotated[Number, Meta(description="The last revision that you saw; 0 means unset.")]
    wait_ms: Wait = WATCH_MS_DEFAULT

    def operation(self, namespace: Namespace) -> Operation[Any]:
        return variable.Watch(namespace.pack(self.name), self.revision, wait=self.wait_ms > 0)


class VariableSet(WriteCall):
    """Set a variable."""

    path, returns = "variable/set", responses.SetResult
    example: ClassVar = {"name": "config/mode", "value": "fast"}
    name: Name
    value: Value
    ttl_ms: Ttl = 0

    def operation(self, namespace: Namespace) -> Operation[Any]:
        return variable.Set(namespace.pack(self.name), pack_value(self.value), self.ttl_ms)

    def result(self, payload: Any) -> Struct:
        return responses.SetResult(payload)


class VariableCompareAndSet(VariableSet):
    """Set a variable if it has the expected revision or value.

    Give exactly one of `expected_revision` and `expected_value`.
    """

    path, conflicts = "variable/compare-and-set", ("conflict",)
    example: ClassVar = {"name": "config/owner", "value": "worker-1", "expected_revision": 0}
    expected_revision: Expected | UnsetType = UNSET
    expected_value: Annotated[Any, Meta(description="The value to expect.")] = UNSET

    def operation(self, namespace: Namespace) -> Operation[Any]:
        if (self.expected_revision is UNSET) == (self.expected_value is UNSET):
            raise ValueError("give exactly one of `expected_revision` and `expected_value`")
        by_revision = self.expected_revision
        condition = pack_value(self.expected_value) if by_revision is UNSET else by_revision or None
        key = namespace.pack(self.name)
        return variable.CompareAndSet(key, condition, pack_value(self.value), self.ttl_ms)

    def otherwise(self, code: int, payload: Any) -> Struct:
        raise _variable_conflict(payload) if code == Code.CONFLICT else from_status(code, payload)


class VariableAdd(WriteCall):
    """Add a number to a variable, and return the sum.

    An unset variable counts as 0. `ttl_ms` applies only if the variable was unset. An existing variable
    keeps its remaining TTL, and stays ephemeral if it is.
    """

    path, returns, conflicts = "variable/add", responses.VariableState, ("wrong_type", "overflow")
    example: ClassVar = {"name": "visits", "delta": 1}
    name: Name
    delta: Annotated[int | float, Meta(description="The number to add, which may be negative.")] = 1
    ttl_ms: Ttl = 0

    def operation(self, namespace: Namespace) -> Operation[Any]:
        return variable.Add(namespace.pack(self.name), pack_value(self.delta), self.ttl_ms)

    def result(self, payload: Any) -> Struct:
        return responses.VariableState(json_value(payload[0]), payload[1])


class VariableDelete(WriteCall):
    """Unset a variable."""

    path, returns, conflicts = "variable/delete", responses.DeleteResult, ("conflict",)
    example: ClassVar = {"name": "config/owner"}
    name: Name
    expected_revision: (
        Annotated[int, Meta(ge=1, le=SAFE_INTEGER_MAX, description="Delete only this revision.")] | UnsetType
    ) = UNSET

    def operation(self, namespace: Namespace) -> Operation[Any]:
        return variable.Delete(namespace.pack(self.name), self.expected_revision or 0)

    def result(self, payload: Any) -> Struct:
        return responses.DeleteResult(payload)

    def otherwise(self, code: int, payload: Any) -> Struct:
        raise _variable_conflict(payload) if code == Code.CONFLICT else from_status(code, payload)


class VariableSetEphemeral(GrantCall):
    """Set a variable that is deleted when its lease ends.

    Setting the variable again detaches it from the lease; `variable/add` does not. To register with the
    Python `Service` named `web`, set `web/` followed by 32 random lowercase hexadecimal digits to your
    address.
    """

    path, kind, conflicts = "variable/set-ephemeral", LeaseKind.VARIABLE, ("cancelled",)
    example: ClassVar = {"name": "web/8f14e45fceea167a5a36dedd4bea2543", "value": "10.0.0.5:8000"}
    value: Value

    def operation(self, namespace: Namespace) -> Operation[Any]:
        return variable.Set(namespace.pack(self.name), pack_value(self.value), ephemeral=True)

    def fence(self, payload: Any) -> int:
        return int(payload)


class PrefixList(Call):
    """List the variables under a prefix, one page at a time.

    A page may be short or empty even if more pages follow.
    """

    path, returns, is_read = "prefix/list", responses.PrefixPage, True
    example: ClassVar = {"prefix": "config/"}
    prefix: Prefix
    after: Annotated[Text | None, Meta(description="The previous page's `next_after`.")] = None
    count: PageSize = PAGE_SIZE_MAX

    def operation(self, namespace: Namespace) -> store.List:
        prefix = checked_prefix(self.prefix)
        after = None if self.after is None else namespace.pack(self.after)
        return store.List(namespace.packed, prefix, after, "variables", self.count, with_values=True)


class PrefixWatch(Call):
    """Wait for changes to the variables under a prefix.

    Start from the `revision` of `prefix/list`. Replicas keep a limited history: after `revision_too_old`,
    list the prefix again.
    """

    path, returns, is_read, conflicts = "prefix/watch", responses.PrefixChanges, True, ("revision_too_old",)
    example: ClassVar = {"prefix": "config/", "revision": 1_800_000_000_000_000, "wait_ms": 1000}
    prefix: Prefix
    revision: Annotated[Number, Meta(description="Return the changes after this revision.")]
    wait_ms: Wait = WATCH_MS_DEFAULT

    def operation(self, namespace: Namespace) -> store.Changes:
        return store.Changes(namespace.packed, checked_prefix(self.prefix), self.revision)
