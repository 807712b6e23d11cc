"""Model and workload for operations on several objects: listings, prefix watches and transactions."""

import asyncio
import copy
from collections.abc import Iterable
from typing import Any, Final

import msgspec

from raftcoord import aio
from raftcoord.objects.client.names import NameListing
from raftcoord.objects.client.watch import Watch
from raftcoord.objects.latch.operations import Delete as DeleteLatch
from raftcoord.objects.semaphore.operations import Close as CloseSemaphore
from raftcoord.objects.store import operations as ops
from raftcoord.objects.variable.operations import Delete as DeleteVariable
from raftcoord.protocol.errors import Code
from raftcoord.protocol.operation import Operation
from raftcoord.protocol.values import pack_name, unpack_value
from simulator.caller import Caller, step_timeout_s
from simulator.kind import Call, Kind, Theme
from simulator.kinds.variable import EXPIRING_VARIABLES, VARIABLES, Variables
from simulator.model.store import ANYTHING, ObjectKind, OperationResult, compare
from simulator.records import Outcome, succeeded
from simulator.scenarios.scenario import Step

_KEY: Final = b""  # the object name that stands for the whole store
_ENTRIES_MAX: Final = 300  # per page


class _VariablesMatcher:
    """A matcher for a list of entries that compares only the variables and ignores other kinds."""

    def __init__(self, variables: list[Any]) -> None:
        self._variables = variables

    def __repr__(self) -> str:
        return f"variables {self._variables}"

    def __eq__(self, other: object) -> bool:
        entries = [ops.Entry(*entry) for entry in other] if isinstance(other, list) else []
        actual = [
            [entry.name, entry.value, entry.revision, [session for session, _ in entry.holders]]
            for entry in entries
            if entry.kind == Variables.tag
        ]
        expected = [
            [name, value, revision, [] if owner is None else [owner]]
            for name, value, revision, owner in self._variables
        ]
        return compare(expected, actual, lambda number: None)

    __hash__ = None  # type: ignore[assignment]


class Store(ObjectKind):
    """Model of store-wide operations. It has no objects, and its readable state is the list of variables."""

    prefix = "store"
    tag = "store"
    has_objects = False

    def names(self) -> Iterable[bytes]:
        return [_KEY]

    def state(self, name: bytes) -> Any:
        return [
            (packed, variable.value, variable.revision, variable.owner)
            for packed, variable in self.store.of(Variables).table.items()
        ]

    def final_reads(self, name: bytes) -> Iterable[Operation[Any]]:
        return [ops.List(None, "", None, "variables", 1000, with_values=True)]

    def read_list(self, state: list[Any] | None, operation: ops.List) -> OperationResult:
        if operation.kind == "queues":  # `requeue_dead_letters` lists them, but this state has only variables
            return Code.OK, ANYTHING
        after = "" if operation.after is None else unpack_value(operation.after)
        names = [unpack_value(fields[0]) for fields in state or []]
        texts = sorted(text for text in names if text > after and text.startswith(operation.prefix))
        page = texts[: min(operation.count_max, _ENTRIES_MAX)]
        by_name = {fields[0]: fields for fields in state or []}
        entries = []
        for text in page:
            name, value, revision, owner = by_name[pack_name(text)]
            holders = [] if owner is None else [[owner, ANYTHING]]
            shown = value if operation.with_values else None
            entries.append(
                [
                    name,
                    "variables",
                    ANYTHING,
                    revision,
                    holders,
                    ANYTHING,
                    shown,
                    ANYTHING,
                    None,
                    None,
                    ANYTHING,
                    ANYTHING,
                ]
            )
        last = pack_name(page[-1]) if len(texts) > len(page) else None
        return Code.OK, [ANYTHING, last, entries]

    def read_find(self, state: Any, operation: ops.Find) -> OperationResult:
        by_name = {fields[0]: fields for fields in state or []}
        return Code.OK, _VariablesMatcher([by_name[name] for name in operation.names if name in by_name])

    def read_time_of_day(self, state: Any, operation: ops.TimeOfDay) -> OperationResult:
        return Code.OK, ANYTHING

    def read_changes(self, state: Any, operation: ops.Changes) -> OperationResult:
        return ANYTHING, ANYTHING  # the change history is local to a replica; the workload checks the order

    def read_read_together(self, state: list[Any] | None, operation: ops.ReadTogether) -> OperationResult:
        known = {name: (value, revision) for name, value, revision, _ in state or []}
        for condition in operation.conditions:
            revision = known.get(condition.name, (None, None))[1]
            if condition.expected != (revision if revision is None else revision.value):
                return Code.CONFLICT, None
        return Code.OK, [ANYTHING, *known.get(operation.variable, (None, None))]

    def do_use_reserve(
        self, session_id: int, sequence: int, operation: ops.UseReserve
    ) -> OperationResult | None:
        return self.store.attempt(session_id, sequence, operation.write)

    def do_delete_idle(
        self, session_id: int, sequence: int, operation: ops.DeleteIdle
    ) -> OperationResult | None:
        name = operation.name
        kind: Any = next(kind for kind in self.store.kinds.values() if kind.tag == operation.kind)
        found = kind.table.get(name)
        delete: Operation[bool]
        if operation.kind == "variables":
            is_in_use, delete = found and found.owner is not None, DeleteVariable(name)
        elif operation.kind == "semaphores":
            is_in_use, delete = (found and found.leases) or kind.wait_queue(name), CloseSemaphore(name)
        else:
            is_in_use, delete = kind.wait_queue(name), DeleteLatch(name)
        return (Code.HELD, None) if is_in_use else self.store.attempt(session_id, sequence, delete)

    def do_commit(self, session_id: int, sequence: int, operation: ops.Commit) -> OperationResult:
        held = self.store.tokens_of(session_id)
        for position, condition in enumerate(operation.conditions):
            if isinstance(condition, ops.Holds):
                is_met = condition.fence in held
            else:
                is_met = self.store.of(Variables).matches(condition.name, condition.expected)
            if not is_met:
                return Code.CONFLICT, [position, None]
        trial = copy.deepcopy(self.store)
        for kind in trial.kinds.values():
            kind.begin_precheck()
        for position, change in enumerate(operation.changes):
            result = trial.attempt(session_id, sequence, change)
            if result is None or result[0] != Code.OK:
                code, payload = result or (Code.WAITING, None)
                return code, [len(operation.conditions) + position, payload]
        results = [self.store.attempt(session_id, sequence, change) for change in operation.changes]
        return Code.OK, [result and result[1] for result in results]

    do_commit_in_order = do_commit_with_append = do_commit


async def _list(caller: Caller, step: Step, value: str) -> None:
    async def read() -> list[str]:
        names = NameListing(
            caller.objects.client, kind="variable", values=step.count > 1, page_names_max=step.count
        )
        return [str(info.name) async for info in names]

    record = await caller.call(step, "list_names", None, read())
    if isinstance(record.result, list) and record.result != sorted(set(record.result)):
        caller.fail("names in order", f"a listing is unsorted or has duplicates: {record.result}")


async def _watch(caller: Caller, step: Step, value: str) -> None:
    """Watch a prefix, and check that the revisions of each variable increase.

    The accumulated changes must soon match a new listing. Each client has three watches, which start at
    different times.
    """
    objects = caller.objects
    watch = objects.get_or_create(("watch", step.count), lambda: Watch(objects.client, PREFIX))
    seen: dict[Any, int] = objects.get_or_create(("watched", step.count), dict)
    known: dict[Any, Any] = objects.get_or_create(("folder", step.count), dict)

    async def poll_changes(timeout_s: float) -> None:
        record = await caller.call(step, "watch_folder", None, watch.next_changes(timeout_s))
        for change in record.result if isinstance(record.result, list) else ():
            if change.value is not aio.UNSET and change.revision <= seen.get(change.name, 0):
                caller.fail("changes in order", f"{change} comes after {seen[change.name]}")
            seen[change.name] = max(change.revision, seen.get(change.name, 0))
            known[change.name] = change.value

    async def read() -> dict[Any, Any]:
        return {
            info.name: info.value
            async for info in NameListing(objects.client, PREFIX, kind="variable", values=True)
        }

    await poll_changes(step_timeout_s(step) or 1)
    now = asyncio.get_running_loop().time
    until = now() + CONVERGENCE_S
    patient = msgspec.structs.replace(step, timeout_ms=None)  # `read` uses the client's timeout
    while watch.is_complete:
        listing = await caller.call(patient, "read_folder", None, read())
        watched = {name: value for name, value in known.items() if value is not aio.UNSET}
        if not succeeded(listing) or listing.result == watched:
            return
        if now() > until:
            caller.fail("changes are whole", f"a watch has {watched}, but a listing has {listing.result}")
        await poll_changes(0.1)


async def _change_under_prefix(caller: Caller, step: Step, value: str) -> None:
    """Set one variable under the prefix, and delete the other."""
    for name in PREFIXED_NAMES:
        variable = aio.Variable[str](name, client=caller.objects.client)
        work = variable.set(value) if (name == step.name) == (step.count < 3) else variable.delete()
        await caller.call(msgspec.structs.replace(step, name=name), "change_in_folder", None, work)


def _account(caller: Caller, name: str) -> aio.Variable[int]:
    objects = caller.objects
    return objects.get_or_create(("account", name), lambda: aio.Variable(name, client=objects.client))


async def _transfer(caller: Caller, step: Step, value: str) -> None:
    """Move an amount between two accounts, whose sum is always 0."""

    async def move(transaction: aio.Transaction) -> None:
        for name, amount in zip(ACCOUNTS, (step.count, -step.count), strict=True):
            account = _account(caller, name)
            transaction.set(account, amount + await transaction.get(account, 0))

    await caller.call(step, "transfer", None, caller.objects.client.transact(move, "4s"))


async def _balance(caller: Caller, step: Step, value: str) -> None:
    async def total(transaction: aio.Transaction) -> int:
        first, second = [await transaction.get(_account(caller, name), 0) for name in ACCOUNTS]
        balance: int = first + second
        return balance

    record = await caller.call(step, "balance", None, caller.objects.client.transact(total, "4s"))
    if record.outcome is Outcome.OK and record.result != 0:
        caller.fail("transactions are whole", f"the accounts sum to {record.result}, expected 0")


def _stage(caller: Caller, name: str) -> aio.Queue[str]:
    objects, maxsize = caller.objects, 3 if name == STAGES[1] else None
    return objects.get_or_create(("stage", name), lambda: aio.Queue(name, maxsize, objects.client))


async def _forward_item(caller: Caller, step: Step, value: str) -> None:
    """Atomically acknowledge a claim and put its item in the next queue; do neither if it is lost."""
    client = caller.objects.client
    inbox, outbox = _stage(caller, STAGES[0]), _stage(caller, STAGES[1])

    async def work() -> None:
        await inbox.put(value, timeout=0.5)  # the inbox may be full, with all other clients blocked here too
        async with inbox.claim(timeout=0.5) as claim:
            await asyncio.sleep(step.hold_ms / 1000)

            def done(transaction: aio.Transaction) -> None:
                transaction.ack(claim)
                transaction.put(outbox, claim.value)

            await client.transact(done, "4s")

    await caller.call(step, "pass_on", None, work())


CONVERGENCE_S: Final = 12.0  # longer than any fault plus a client's failover
PREFIX: Final = "f/"
PREFIXED_NAMES: Final = (f"{PREFIX}1", f"{PREFIX}2")
ACCOUNTS: Final = ("a1", "a2")
STAGES: Final = ("inbox", "outbox")
_THEMES: Final = (
    Theme(
        "folder",
        PREFIXED_NAMES,
        (
            Call("change_in_folder", 4, _change_under_prefix),
            Call("watch_folder", 3, _watch, waits=True, cancelled=False),
        ),
        changes=("change_in_folder",),
        reads=("watch_folder",),
    ),
    Theme(
        "accounts",
        ACCOUNTS[:1],
        (Call("transfer", 4, _transfer, cancelled=True), Call("balance", 3, _balance)),
        changes=("transfer",),
        reads=("balance",),
    ),
    Theme(
        "stages",
        STAGES[:1],
        (Call("pass_on", 3, _forward_item, cancelled=True, hold_ms=(0, 5, 100, 800)),),
        changes=("pass_on",),
        reads=("pass_on",),
    ),
    Theme(
        "names", VARIABLES, (Call("list_names", 3, _list),), changes=("set", "delete"), reads=("list_names",)
    ),
    Theme(
        "mortal names",
        EXPIRING_VARIABLES,
        (Call("list_mortal", 3, _list),),
        changes=("set_for_a_while",),
        reads=("list_mortal",),
    ),
)

KIND: Final = Kind(models=(Store,), themes=_THEMES)
