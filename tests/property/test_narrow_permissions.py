"""A client with narrow permissions cannot read or change other objects, whatever operations it sends.

The client knows all object names and the numbers that the store issues. Operations that pass authorization
are applied as on a replica.
"""

import random
from typing import Any

import msgspec
import pytest
from hypothesis import example, given, settings
from hypothesis import strategies as st

from raftcoord.objects.barrier import operations as barrier
from raftcoord.objects.event import operations as event
from raftcoord.objects.latch import operations as latch
from raftcoord.objects.lock import operations as lock
from raftcoord.objects.queue import operations as queue
from raftcoord.objects.semaphore import operations as semaphore
from raftcoord.objects.store.operations import Changes, Commit, Find, List
from raftcoord.objects.topic import operations as topic
from raftcoord.objects.variable import operations as variable
from raftcoord.protocol.cluster import RaiseVersion
from raftcoord.protocol.errors import Code
from raftcoord.protocol.operation import Operation
from raftcoord.protocol.permissions import Permissions, required_permissions
from raftcoord.protocol.sessions import CloseSession, OpenSession
from raftcoord.protocol.values import pack_name, pack_value
from tests.support.hypothesis_profiles import examples
from tests.support.machine_harness import Client, Harness, by_leader
from tests.support.random_operations import LOGGED, READS, Answered, Choose, any_operation, in_order

MARK = b"hidden"
HIDDEN = [pack_name(name) for name in ("hidden/1", ("hidden", "jobs/1"), ("jobs\0", "hidden"))]
SHOWN = [pack_name(name) for name in ("config/1", "config/2")]
OWN = [pack_name(name) for name in ("jobs/1", "jobs/2", ("jobs", "1"))]
NARROW = Permissions(reads=("config/",), writes=("jobs/",))
VALUE = pack_value("hidden value")
PREFIXES = ["", "jobs/", "config/", "hidden/", "h", "jobs/1", "\0", "../hidden/"]


def filled() -> Harness:
    """Return a store in which another client owns and holds an object of each kind under each protected
    name.
    """
    harness = Harness()
    harness.apply(by_leader(RaiseVersion(2, "0.2.0")))
    hello = OpenSession(b"o" * 16, 10_000, "owner")
    owner = Client(harness, harness.apply(by_leader(hello)).results[0][1])
    for name in (*HIDDEN, *SHOWN):
        value = VALUE if name in HIDDEN else pack_value(1)
        for operation in (
            variable.Set(name, value),
            queue.Put(name, [value, value], queue.Options(retry_delay_ms=5)),
            queue.Claim(name),
            event.Set(name),
            semaphore.Acquire(name, 3),
            topic.Publish(name, 9, 9999, 0, [value]),
            latch.CountDown(name, 3, 1),
            lock.Acquire([name]),
        ):
            assert owner.send(operation)[0] is Code.OK
        owner.send(barrier.Break(name))
    return harness


def state_of(harness: Harness) -> Any:
    """Return all observable state of the protected objects."""
    reads = [event.IsSet, topic.Status, queue.Unfinished, lock.Status, barrier.Status]
    found = harness.ask(Find([*HIDDEN, *SHOWN]))
    return found, [harness.ask(read(name)) for read in reads for name in (*HIDDEN, *SHOWN)]


def chosen(choose: Choose, known: list[int]) -> Operation[Any]:
    """Return a random operation on any of these objects."""
    template = any_operation(in_order(LOGGED | READS), choose)
    number = choose(known)
    names = {letter: choose(choose([OWN, OWN, SHOWN, HIDDEN])) for letter in (b"a", b"b", b"c", b"d")}

    def renamed(value: Any) -> Any:
        if isinstance(value, Answered):
            return number
        if isinstance(value, bytes):
            return names.get(value, value)
        if isinstance(value, list | tuple):
            return type(value)(map(renamed, value))
        if isinstance(value, msgspec.Struct):
            return type(value)(**{name: renamed(getattr(value, name)) for name in value.__struct_fields__})
        return value

    fields = {name: renamed(value) for name, value in template.fields}
    if template.operation in (List, Changes):
        fields["prefix"] = choose(PREFIXES)
    if template.operation is Commit and choose([True, False]):
        fields["conditions"] = []  # random conditions rarely hold
    operation: Operation[Any] = template.operation(**fields)
    return operation


def find_violation(seed: int, steps: int = 200, unchecked: type[Operation[Any]] | None = None) -> str | None:
    """Send operations with narrow permissions. Describe the first leak or forbidden change, or return None.

    Args:
        unchecked: an operation type that skips authorization.
    """
    choose = random.Random(seed).choice
    harness = filled()
    client, known = harness.open(), [0, 1, harness.machine._context.number, *range(2, 40, 5)]
    before = state_of(harness)
    for _ in range(steps):
        try:
            operation = chosen(choose, known)
        except ValueError:
            continue  # invalid combination of fields
        is_permitted = type(operation) is unchecked or NARROW.missing_permission(operation) is None
        if not is_permitted or type(operation) is CloseSession:
            continue
        answer = harness.ask(operation) if operation.is_read else None
        answers = [client.send(operation) if answer is None else answer, *harness.take_completed()]
        if MARK in msgspec.msgpack.encode(answers):
            return f"{operation} leaked {answers}"
    client.send(CloseSession())  # pending waits are part of the observable state
    return None if state_of(harness) == before else "a protected object changed"


@pytest.mark.parametrize("seed", range(20))
def test_narrow_permissions_cannot_read_or_change_other_objects(seed: int) -> None:
    assert find_violation(seed) is None


@pytest.mark.slow
@pytest.mark.parametrize("unchecked", [Commit, variable.CompareAndSet, queue.Get, List, Changes, Find])
def test_permission_fuzzer_detects_unchecked_operation(unchecked: type[Operation[Any]]) -> None:
    assert any(find_violation(seed, unchecked=unchecked) for seed in range(100))


TEXTS = st.sampled_from(["a", "a/", "a/b", "\0a/", "a/" * 20])
NAMES: st.SearchStrategy[Any] = st.recursive(
    TEXTS | st.sampled_from([0, 0x61, 200, b"a/"]),
    lambda inner: st.tuples(inner, inner),
    max_leaves=4,
)


@settings(max_examples=examples(500), deadline=None, print_blob=True)
@given(
    names=st.lists(NAMES, min_size=1, max_size=8),
    namespace=st.none() | NAMES.map(pack_name) | st.sampled_from([b"\0", b"\x92", b"\xa2a"]),
    prefix=st.just("") | TEXTS,
    after=st.none() | NAMES.map(pack_name),
)
@example(["\0a/b"], pack_name(0), "a/", None)  # a string that looks like a key prefix in that namespace
def test_listing_and_watch_return_only_permitted_names(
    names: list[Any], namespace: bytes | None, prefix: str, after: bytes | None
) -> None:
    harness = Harness()
    harness.apply(by_leader(RaiseVersion(2, "0.2.0")))
    client = harness.open()
    for name in names:
        client.send(variable.Set(pack_name(name), VALUE))
    questions: list[Operation[Any]] = [List(namespace, prefix, after, "", 2)]
    if prefix:
        questions.append(Changes(namespace, prefix, 0))
    for question in questions:
        (needed,) = required_permissions(question)
        _, (_, *returned) = harness.ask(question)
        found = [each[0] for each in returned[-1] or ()] + [each for each in returned[:-1] if each]
        for name in found:
            assert Permissions(reads=(needed.pattern,)).missing_permission(variable.Get(name)) is None, (
                question,
                name,
            )
