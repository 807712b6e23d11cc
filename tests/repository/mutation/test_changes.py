"""Mutation operators: which mutants a function yields, and that an applied mutant is what runs."""

import functools
import importlib
import sys
from collections.abc import Iterator
from pathlib import Path
from types import ModuleType

import pytest

from mutation.functions import Function, Installer, Mutant, functions_in, mutants_of

pytestmark = pytest.mark.slow

SMALL = '''"""A small module."""

import logging
from functools import cache

logger = logging.getLogger(__name__)


class Box:
    """Holds numbers."""

    def __init__(self, size: int, used: int) -> None:
        self.size = size
        self.used = used
        self.items = []

    def add(self, item: int) -> bool:
        """Add 1 item."""
        if self.used >= self.size:
            return False
        self.items.append(item)
        self.used += 1
        return True

    def each(self):
        for item in self.items:
            yield item

    def reset(self):
        self.name()
        self.used = 0

    def swap(self, other: int) -> None:
        self.size, self.used, new = other, 0, other

    def size_kb(self):
        if self.size > 5:
            logger.info("large")
        return self.size / 1000

    def name(self) -> str:
        return super().__repr__() and "box"


@cache
def less(left: int, right: int) -> bool:
    return left < right
'''


@pytest.fixture
def small(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> Iterator[ModuleType]:
    (tmp_path / "small_module.py").write_text(SMALL)
    monkeypatch.syspath_prepend(tmp_path)
    yield importlib.import_module("small_module")
    del sys.modules["small_module"]


def function(module: ModuleType, name: str) -> Function:
    assert module.__file__ is not None
    functions = functions_in(Path(module.__file__).parent, ["small_module.py"])
    return next(each for each in functions if each.name == name)


def texts(module: ModuleType, name: str) -> set[str]:
    return {mutant.text for mutant in mutants_of(function(module, name))}


def mutant(module: ModuleType, name: str, text: str) -> Mutant:
    return next(each for each in mutants_of(function(module, name)) if each.text == text)


def test_mutation_operators_generate_expected_mutants(small: ModuleType) -> None:
    assert texts(small, "Box.add") == {
        "- if self.used >= self.size:\n+ if True:",
        "- if self.used >= self.size:\n+ if False:",
        "- if self.used >= self.size:\n+ if self.used > self.size:",
        "- if self.used >= self.size:\n+ if self.size >= self.size:",
        "- if self.used >= self.size:\n+ if self.used >= self.used:",
        "- return False\n+ pass",
        "- return False\n+ return True",
        "- self.items.append(item)\n+ pass",
        "- self.items.append(item)\n+ self.items.appendleft(item)",
        "- self.used += 1\n+ pass",
        "- self.used += 1\n+ self.used -= 1",
        "- self.used += 1\n+ self.used += 2",
        "- self.used += 1\n+ self.used += 0",
        "- return True\n+ return False",
    }


def test_mutation_drops_one_target_of_tuple_assignment(small: ModuleType) -> None:
    changes = texts(small, "Box.swap")
    old = "- self.size, self.used, new = other, 0, other"
    assert f"{old}\n+ self.used, new = 0, other" in changes
    assert f"{old}\n+ self.size, new = other, other" in changes
    assert f"{old}\n+ self.size, self.used = other, 0" not in changes


def test_mutation_drops_unit_conversion_and_skips_log_messages(small: ModuleType) -> None:
    changes = texts(small, "Box.size_kb")
    assert "- return self.size / 1000\n+ return self.size / 1" in changes
    assert not any("1001" in text or "> 5" in text for text in changes)


def test_mutation_swaps_order_dependent_statements(small: ModuleType) -> None:
    assert "- self.name()\n- self.used = 0\n+ self.used = 0\n+ self.name()" in texts(small, "Box.reset")


def test_installed_mutant_affects_existing_function_references(small: ModuleType) -> None:
    box = small.Box(1, 0)
    add = box.add
    change = "- if self.used >= self.size:\n+ if self.used > self.size:"
    assert Installer(["small_module.py"]).install(mutant(small, "Box.add", change))
    assert [add(1), add(2), add(3)] == [True, True, False]


def test_mutant_is_installed_inside_decorated_function(small: ModuleType) -> None:
    change = "- return left < right\n+ return left <= right"
    assert Installer(["small_module.py"]).install(mutant(small, "less", change))
    assert small.less(1, 1)


def test_mutant_is_installed_in_function_named_after_function_it_replaces(small: ModuleType) -> None:
    functools.wraps(len)(small.Box.add)
    assert Installer(["small_module.py"]).install(mutant(small, "Box.add", "- return True\n+ return False"))
    assert not small.Box(1, 0).add(1)


def test_mutant_installs_in_generator_and_after_losing_closure_variable(small: ModuleType) -> None:
    installer = Installer(["small_module.py"])
    assert installer.install(
        mutant(small, "Box.name", '- return super().__repr__() and "box"\n+ return "box"')
    )
    assert small.Box(1, 0).name() == "box"
    assert installer.install(
        mutant(small, "Box.each", "- for item in self.items:\n+ for item in list(self.items)[1:]:")
    )
    box = small.Box(1, 0)
    box.items = [1, 2]
    assert list(box.each()) == [2]


def test_mutant_with_unchanged_bytecode_is_not_installed(small: ModuleType) -> None:
    same = mutant(small, "Box.add", "- return True\n+ return False")
    original = Mutant(same.function, type(same.change)("none", 0, 0, b"", (1, 1)), "")
    assert not Installer(["small_module.py"]).install(original)
