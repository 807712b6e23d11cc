"""The random steps cover every kind and every operation, so that no property test silently tests nothing.

The expected kinds and operations come from the files in `raftcoord/objects`, not from the registries that the
generator uses.
"""

from importlib import import_module
from itertools import islice
from pathlib import Path
from typing import Any

import pytest

from raftcoord import objects
from raftcoord.objects.kinds import KINDS
from raftcoord.protocol.operation import LeaderOperation, Operation, ReadOperation, kind_of
from tests.property.machine_actions import FOCUSES, Act, steps_of_seed
from tests.support.random_operations import questions

PACKAGES = sorted(path.parent.name for path in Path(objects.__file__).parent.glob("*/operations.py"))


def defined_in(package: str) -> set[type[Operation[Any]]]:
    """Return the client operations in a package's `operations.py`."""
    classes = vars(import_module(f"raftcoord.objects.{package}.operations")).values()
    operations = {one for one in classes if isinstance(one, type) and issubclass(one, Operation)}
    return {
        operation
        for operation in operations
        if operation.__module__.startswith(f"raftcoord.objects.{package}.")
        and operation.__struct_config__.tag is not None
        and not issubclass(operation, LeaderOperation)
    }


def test_every_package_declares_its_kind() -> None:
    assert sorted(kind.name for kind in KINDS) == PACKAGES
    assert sorted(FOCUSES[-1]) == PACKAGES


@pytest.mark.parametrize("package", PACKAGES)
def test_labels_name_the_kind_of_their_package(package: str) -> None:
    """`target_of` tells the objects of a transaction apart by this kind."""
    assert {kind_of(operation) for operation in defined_in(package)} == {package}


@pytest.mark.parametrize("package", PACKAGES)
def test_steps_draw_every_logged_operation(package: str) -> None:
    missing = {operation for operation in defined_in(package) if not issubclass(operation, ReadOperation)}
    for step in islice(steps_of_seed(FOCUSES.index((package,))), 2000):
        if isinstance(step, Act):
            missing.discard(step.operation.operation)
        if not missing:
            break
    assert not missing


def test_questions_ask_every_read_of_a_single_object() -> None:
    defined = {operation for package in PACKAGES if package != "store" for operation in defined_in(package)}
    assert {question.operation for question in questions()} == {one for one in defined if one.is_read}
