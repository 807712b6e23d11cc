"""Typed variables that old and new code share: comparisons by value, and the fields that old code keeps."""

import enum
import math
import threading
import uuid
from dataclasses import dataclass, field, replace
from datetime import datetime
from typing import Annotated, Generic, NamedTuple, NotRequired, TypedDict, TypeVar

import msgspec
import pydantic
import pytest

from raftcoord import UNSET, Conflict, Variable, WrongType, aio
from tests.integration.both_apis import both_apis, done, play


@dataclass
class Old:
    rate: float


@dataclass
class New:
    rate: float
    note: str = field(default="", compare=False)


async def compare_and_set(variable, expected, value):
    return await done(variable.compare_and_set(expected, value, ttl="1h", timeout="1m"))


async def require(variable, expected, value):
    runs = []

    def change(tx):
        runs.append(tx)
        tx.require(variable, expected)
        tx.require(variable, expected)
        tx.set(variable, value, ttl="1h")

    try:
        await done(variable.client.transact(change))
    except Conflict:
        return False
    finally:
        assert len(runs) == 1
    return True


both_comparisons = pytest.mark.parametrize("swap", [compare_and_set, require])
COMPARISONS = [  # the type, the stored value, the expected value, and whether they match
    (New, {"rate": 1}, New(1), True),
    (Old, {"rate": 1, "note": "x"}, Old(1), True),
    (New, {"rate": math.nan}, New(math.nan), True),
    (dict[str, New], {"a": {"rate": 1}, "b": {"rate": 2}}, {"b": New(2), "a": New(1)}, True),
    (New, {"rate": 1}, New(2), False),
    (New, {"rate": 1}, New(math.nan), False),
    (New, {"rate": 1}, New(1, "ignored by __eq__"), False),
    (New, "unreadable", New(1), False),
    (New, UNSET, New(1), False),
    (New, {"rate": 1}, UNSET, False),
    (set, {1}, {1.0}, False),
]


@both_apis
@both_comparisons
def test_typed_variable_is_compared_as_its_type_reads_it(cluster, api, swap):
    async def scenario(client):
        for kind, stored, expected, matches in COMPARISONS:
            plain = api.Variable(client=client)
            if stored is not UNSET:
                await done(plain.set(stored))
            typed = api.Variable(plain.name, client, type=kind | None)
            assert await swap(typed, expected, None) is matches, (stored, expected)
            assert await done(plain.get(default=UNSET)) == (None if matches else stored)
            assert not matches or await done(plain.ttl())

    play(cluster, api, scenario)


@both_apis
@both_comparisons
@pytest.mark.parametrize("rival", [1, 2])
def test_write_during_comparison_is_compared_too(cluster, client, api, swap, rival):
    plain, threads, rivals = Variable(client=client), set(), [{"rate": rival, "note": ""}]
    plain.set({"rate": 1})

    def interfere():  # runs when the stored value, which lacks the field, is decoded
        if rivals:
            plain.set(rivals.pop())
        return ""

    @dataclass
    class Racing:
        rate: int
        note: str = field(default_factory=interfere)

        def __post_init__(self):
            threads.add(threading.current_thread())

    async def scenario(own):
        typed = api.Variable(plain.name, own, type=Racing)
        assert await swap(typed, Racing(1, ""), Racing(9, "")) is (rival == 1)

    play(cluster, api, scenario)
    assert (plain.get()["rate"], rivals) == (9 if rival == 1 else 2, [])
    assert threads == {threading.current_thread()}


@both_comparisons
@pytest.mark.parametrize(("kind", "expected"), [(None, 1), (None, 2), (int, 1), (int, UNSET)])
def test_untyped_or_successful_comparison_takes_one_request(cluster, monkeypatch, swap, kind, expected):
    async def scenario(client):
        variable, sent, request = aio.Variable(client=client, type=kind), [], client.request
        await variable.set(1)
        monkeypatch.setattr(client, "request", lambda *a, **k: sent.append(a) or request(*a, **k))
        assert await swap(variable, expected, 3) is (expected == 1)
        assert len(sent) == 1

    play(cluster, aio, scenario)


async def by_update(variable, change):
    await done(variable.update(change))


async def by_value(variable, change):
    seen = await done(variable.get())
    assert await compare_and_set(variable, seen, change(seen))


async def by_revision(variable, change):
    seen, revision = await done(variable.get_versioned())
    assert not await done(variable.compare_and_set(value=change(seen), revision=revision - 1))
    assert await done(variable.compare_and_set(value=change(seen), revision=revision))


async def by_require(variable, change):
    seen = await done(variable.get())
    assert await require(variable, seen, change(seen))


async def by_transaction(variable, change):
    async def in_asyncio(tx):
        tx.set(variable, change(await tx.get(variable)))

    def in_thread(tx):
        tx.set(variable, change(tx.get(variable)))

    await done(variable.client.transact(in_asyncio if isinstance(variable, aio.Variable) else in_thread))


@both_apis
@pytest.mark.parametrize("write", [by_update, by_value, by_revision, by_require, by_transaction])
def test_read_modify_write_keeps_unknown_fields_or_changes_nothing(cluster, api, write):
    async def scenario(client):
        plain = api.Variable(client=client)
        await done(plain.set({"rate": 1, "note": "x"}))
        await write(api.Variable(plain.name, client, type=Old), lambda old: replace(old, rate=2))
        assert await done(plain.get()) == {"rate": 2, "note": "x"}

        differing = [{"rate": 1, "note": "x"}, {"rate": 2, "note": "y"}]
        await done(plain.set(differing))
        with pytest.raises(WrongType, match="call `set`"):
            await write(api.Variable(plain.name, client, type=list[Old]), lambda old: [old[0], Old(3)])
        assert await done(plain.get()) == differing

    play(cluster, api, scenario)


def test_write_that_is_not_computed_from_the_value_drops_unknown_fields(client):
    plain = Variable(client=client)
    old = Variable(plain.name, client, type=Old)
    for write in (
        lambda: old.set(Old(2)),
        lambda: client.transact(lambda tx: tx.set(old, Old(2))),
        lambda: client.transact(lambda tx: [tx.get(old), tx.delete(old), tx.set(old, Old(2))]),
        lambda: client.transact(lambda tx: [tx.require(old, Old(1)), tx.delete(old), tx.set(old, Old(2))]),
    ):
        plain.set(NEWER)
        write()
        assert plain.get() == {"rate": 2}


def test_transaction_keeps_the_fields_of_its_own_earlier_write(client):
    plain = Variable(client=client)
    old, new = (Variable(plain.name, client, type=kind) for kind in (Old, New))
    plain.set(NEWER)

    def change(tx):
        tx.set(new, replace(tx.get(new), note="y"))
        tx.set(old, replace(tx.get(old), rate=2))
        return tx.get(plain)

    assert client.transact(change) == plain.get() == {"rate": 2, "note": "y"}


class Color(enum.Enum):
    RED = "red"


class Limits(TypedDict):
    rate: int


class Postponed(TypedDict):
    """Has the annotations that `from __future__ import annotations` gives it."""

    rate: "int"
    burst: "NotRequired[int]"
    region: "Annotated[NotRequired[str], 'a comment']"


T = TypeVar("T")


class Boxed(TypedDict, Generic[T]):
    rate: T


class Tagged(msgspec.Struct, tag=True, rename="camel"):
    rate_max: int


class Row(msgspec.Struct, array_like=True, tag=True):
    old: Old


class UntaggedRow(msgspec.Struct, array_like=True):
    rate: int


@dataclass
class Labeled:
    labels: set[int]


class Model(pydantic.BaseModel):
    by_user: dict[uuid.UUID, Old] = {}


class Linked(pydantic.BaseModel):
    """With a URL, it is stored in its JSON form, which has string keys."""

    by_id: dict[int, Old]
    url: pydantic.HttpUrl | None = None


class Open(pydantic.BaseModel, extra="allow"):
    rate: int


@dataclass
class Pruned:
    by_user: dict[str, int]

    def __post_init__(self):
        self.by_user = {user: count for user, count in self.by_user.items() if count}


class Pair(NamedTuple):
    first: Old
    second: Old


class Other(msgspec.Struct, tag=True):
    pass


class Renamed(pydantic.BaseModel):
    rate: int

    @pydantic.model_validator(mode="before")
    @classmethod
    def accept_former_name(cls, data):
        return {**data, "rate": data["speed"]} if "speed" in data else data


@dataclass
class Team:
    name: str
    members: list[Old]


NEWER = {"rate": 1, "note": "x"}
USER = str(uuid.UUID(int=1))
URL = "https://example.com/"


def rewritten(client, kind, stored, change):
    plain = Variable(client=client)
    plain.set(stored)
    typed = Variable(plain.name, client, type=kind)
    assert typed.update(change) == typed.get()
    return plain.get()


@pytest.mark.parametrize(
    ("kind", "stored"),
    [
        (list[tuple[int, Old]], [(1, NEWER)]),
        (dict[Color, Old], {"red": NEWER}),
        (Limits, NEWER),
        (Postponed, NEWER),
        (list[Postponed], [{"rate": 1}, NEWER]),
        (Boxed[int], NEWER),
        (Tagged, {"type": "Tagged", "rateMax": 1, "note": "x"}),
        (Row, ["Row", NEWER, "x"]),
        (Model, {"by_user": {USER: {"rate": 1}}, "note": "x"}),
        (pydantic.RootModel[list[Old]], [NEWER]),
        (Open, NEWER),
        (Pair, (NEWER, {"rate": 1, "note": "y"})),
        (list[Old], [NEWER, {"rate": 1, "note": "y"}]),
    ],
)
def test_unchanged_value_is_stored_unchanged(client, kind, stored):
    assert rewritten(client, kind, stored, lambda value: value) == stored


def noted(rate, note):
    return {"rate": rate, "note": note}


A, B = noted(1, "a"), noted(2, "b")


@pytest.mark.parametrize(
    ("kind", "stored", "new", "expected"),
    [
        (New, {"rate": 1}, New(2), noted(2, "")),
        (Old | str, A, "text", "text"),
        (
            dict[str, Old],
            {"a": A, "b": B},
            {"b": Old(3), "c": Old(1)},
            {"b": noted(3, "b"), "c": {"rate": 1}},
        ),
        (Postponed, {**A, "burst": 5}, {"rate": 2}, noted(2, "a")),
        (Pruned, {"by_user": {"anna": 0, "ben": 1}}, Pruned({"ben": 2}), {"by_user": {"ben": 2}}),
        (Tagged | Other, {"type": "Tagged", "rateMax": 1, "note": "x"}, Other(), {"type": "Other"}),
        (Row, ["Row", A, "x"], Row(Old(2)), ["Row", noted(2, "a"), "x"]),
        (UntaggedRow, [1, "x"], UntaggedRow(2), [2, "x"]),
        (dict[str, list[Old] | None], {"a": [A]}, {"a": None}, {"a": None}),
        (Labeled, {"labels": [1], "note": "x"}, Labeled({2}), {"labels": {2}, "note": "x"}),
        (Model, {"by_user": {USER: A}}, Model(by_user={USER: Old(2)}), {"by_user": {USER: noted(2, "a")}}),
        (Pair, (A, B), Pair(Old(3), Old(4)), (noted(3, "a"), noted(4, "b"))),
        (Renamed, {"speed": 1, "note": "a"}, Renamed(rate=2), noted(2, "a")),
        (list[Old], [A, B], [Old(2), Old(3), Old(1)], [B, {"rate": 3}, A]),
        (list[Old], [A, B], [Old(2)], [B]),
        (list[Old], [A, noted(2, "a")], [Old(3), Old(4)], [noted(3, "a"), noted(4, "a")]),
        (
            list[Team],
            [{"name": "red", "members": [A, B]}],
            [Team("blue", [Old(1), Old(2)])],
            [{"name": "blue", "members": [A, B]}],
        ),
    ],
)
def test_unknown_fields_stay_with_their_record(client, kind, stored, new, expected):
    assert rewritten(client, kind, stored, lambda _: new) == expected


@pytest.mark.parametrize("old_url", [None, URL])
@pytest.mark.parametrize("new_url", [None, URL])
def test_unknown_fields_stay_with_their_key_in_a_models_json_form(client, old_url, new_url):
    stored = {"by_id": {"1" if old_url else 1: A}, "url": old_url}
    changed = rewritten(client, Linked, stored, lambda _: Linked(by_id={1: Old(2)}, url=new_url))
    assert changed == {"by_id": {"1" if new_url else 1: noted(2, "a")}, "url": new_url}


@pytest.mark.parametrize(
    ("kind", "key", "url"),
    [(int, 1, URL), (bool, "true", None), (datetime, "2024-05-01T12:00:00+00:00", None)],
)
def test_unknown_fields_stay_with_a_key_that_a_model_spells_differently(client, kind, key, url):
    def change(value):
        return value.model_copy(update={"by_id": dict.fromkeys(value.by_id, Old(2))})

    model = pydantic.create_model("Keyed", __base__=Linked, by_id=(dict[kind, Old], ...))
    changed = rewritten(client, model, {"by_id": {key: A}, "url": url}, change)
    assert list(changed["by_id"].values()) == [noted(2, "a")]


def test_removing_one_of_two_elements_that_differ_only_in_unknown_fields_is_refused(client):
    with pytest.raises(WrongType):
        rewritten(client, list[Old], [A, noted(1, "b")], lambda old: old[1:])
