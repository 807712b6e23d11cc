"""A class that Dask and joblib pickle by value can still be sent to a worker after it was used as `type=`.

The worker is another process. In the same process, cloudpickle would find the original class.
"""

import dataclasses
from typing import Any

import msgspec
import pytest

from raftcoord import WrongType
from raftcoord.client.values.typed_values import TypedCodec, _new_converter
from raftcoord.protocol.values import pack_value
from tests.support.scripts import run_script

SCRIPT = """
    import dataclasses, enum, subprocess, sys, typing
    import cloudpickle
    from raftcoord.client.values.typed_values import TypedCodec

    T = typing.TypeVar("T")

    def new(name, field=int, module="__main__"):
        return dataclasses.dataclass(type(name, (), {"__annotations__": {"x": field}, "__module__": module}))

    class Level(enum.Enum):
        LOW = 1

    class Point(typing.NamedTuple):
        x: int

    class Row(typing.TypedDict):
        x: int

    @dataclasses.dataclass
    class Page(typing.Generic[T]):
        items: list[T]

    @dataclasses.dataclass
    class Tree:
        children: list["Tree"]

    Plain, Inner, Item, Noted, Renamed, Aliased = map(new, "Plain Inner Item Noted Renamed Aliased".split())
    Outer, Local = new("Outer", Inner | None), new("Local", module="json")
    Inherited, Distant, Bound = map(new, "Inherited Distant Bound".split())
    B = typing.TypeVar("B", bound=Bound)

    @dataclasses.dataclass
    class Subpage(Page[Inherited]):
        pass

    class Parent(Page[Distant]):
        pass

    @dataclasses.dataclass
    class Grandchild(Parent):
        pass

    @dataclasses.dataclass
    class Bounded(typing.Generic[B]):
        item: B

    cases = [
        (Subpage, Subpage([Inherited(1)])), (Bounded, Bounded(Bound(1))),
        (Grandchild, Grandchild([Distant(1)])),
        (Plain, Plain(1)), (Level, Level.LOW), (Point, Point(1)), (Row, {"x": 1}), (Local, Local(1)),
        (Outer, Outer(Inner(1))), (Page[Item], Page([Item(1)])),
        (typing.Annotated[Noted, ["unhashable"]], Noted(1)),
    ]

    def use_all():
        for kind, value in cases:
            codec = TypedCodec(kind, "variable")
            assert codec.unpack(codec.pack(value)) == value
        return cases  # a task may return such a class, too

    # These types refer to names of the script, so only their classes can travel.
    named = [(Tree, Tree([Tree([])])), (typing.NewType("New", Renamed), Renamed(1))]
    named.append((typing.TypeAliasType("Alias", Aliased), Aliased(1)))
    for kind, value in named:
        codec = TypedCodec(kind, "variable")
        assert cloudpickle.loads(cloudpickle.dumps(codec.unpack(codec.pack(value)))) == value

    WORKER = "import cloudpickle as c, sys; c.dump(c.load(sys.stdin.buffer)(), sys.stdout.buffer)"
    use_all()
    sent = cloudpickle.dumps(use_all)
    returned = subprocess.check_output([sys.executable, "-c", WORKER], input=sent)
    assert [value for _, value in cloudpickle.loads(returned)] == [value for _, value in use_all()]
    """


@pytest.mark.slow
def test_script_class_travels_to_worker_and_back_after_use_as_type() -> None:
    run_script(SCRIPT)


@dataclasses.dataclass
class Job:
    sizes: dict[str, list[int]]


@pytest.mark.parametrize("stored", [7, {}, {"sizes": {1: []}}, {"sizes": {"a": ["`$[0]`"]}}])
def test_local_class_reports_same_mismatch_as_importable_class(stored: Any) -> None:
    @dataclasses.dataclass
    class Local(Job):
        pass

    def reason(kind: type) -> str:
        with pytest.raises(WrongType) as error:
            TypedCodec(kind, "variable").unpack(pack_value(stored))
        return str(error.value).partition("but contains")[2]

    assert reason(Local) == reason(Job) != ""


def test_local_class_without_msgspec_cache_attribute_is_converted() -> None:
    class Local(msgspec.Struct):  # msgspec keeps a Struct's description elsewhere
        size: int

    codec = TypedCodec(Local, "variable")
    assert "__msgspec_cache__" not in vars(Local)
    assert codec.unpack(codec.pack(Local(1))) == Local(1)


def test_validation_error_of_a_local_class_keeps_its_cause():
    @dataclasses.dataclass
    class Order:
        count: int

        def __post_init__(self):
            raise ValueError("sold out")

    with pytest.raises(msgspec.ValidationError) as raised:
        _new_converter(Order | None)({"count": 1})
    assert isinstance(raised.value.__cause__, ValueError)
    assert _new_converter(int | None).func is msgspec.convert  # builtins need no box
