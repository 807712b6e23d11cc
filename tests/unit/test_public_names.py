"""The public API: every public name is exported, and importing the package is cheap."""

import builtins
import importlib
import inspect
import pickle
import re
import subprocess
import sys
import threading
import typing
from collections.abc import Iterator

import pytest

import raftcoord


@pytest.mark.parametrize("name", raftcoord.__all__)
def test_every_exported_name_is_importable_and_listed(name: str) -> None:
    assert getattr(raftcoord, name) is not None
    assert name in dir(raftcoord)


PUBLIC_MODULES = ["raftcoord", "raftcoord.aio", "raftcoord.dask"]


def classes_of(module: str) -> list[type]:
    home = importlib.import_module(module)
    return [value for name in home.__all__ if isinstance(value := getattr(home, name), type)]


@pytest.mark.parametrize("module", PUBLIC_MODULES)
def test_public_classes_pickle_by_public_module_path(module: str) -> None:
    for cls in classes_of(module):
        assert cls.__module__ in (module, "raftcoord"), cls
        assert pickle.loads(pickle.dumps(cls)) is cls  # noqa: S301


@pytest.mark.parametrize("module", PUBLIC_MODULES)
def test_annotations_of_public_named_tuples_resolve(module: str) -> None:
    for cls in classes_of(module):
        if issubclass(cls, tuple):
            assert typing.get_type_hints(cls).keys() == cls.__annotations__.keys()


INTEGRATIONS = ["raftcoord.dramatiq", "raftcoord.testing"]


@pytest.mark.parametrize("module", [*PUBLIC_MODULES, *INTEGRATIONS])
def test_public_signatures_can_be_inspected(module: str) -> None:
    """FastAPI, mocks and editors call `inspect.signature`, which evaluates unquoted annotations."""
    home = importlib.import_module(module)
    functions = [value for name in home.__all__ if inspect.isfunction(value := getattr(home, name))]
    for cls in classes_of(module):
        for base in cls.__mro__:
            inspect.get_annotations(base)
        for name, member in inspect.getmembers(cls):
            if name.endswith("__") or not name.startswith("_"):
                functions.append(member.fget if isinstance(member, property) else member)
    functions = list(filter(inspect.isfunction, functions))
    assert functions
    for function in functions:
        inspect.signature(function)


def docstrings_of(module: str) -> Iterator[tuple[str, str]]:
    """Yield the location and text of each public docstring in a module."""
    for name in importlib.import_module(module).__all__:
        value = getattr(importlib.import_module(module), name)
        yield name, inspect.getdoc(value) or ""
        for part in dir(value) if inspect.isclass(value) else ():
            if not part.startswith("_"):
                yield f"{name}.{part}", inspect.getdoc(getattr(value, part)) or ""


def errors_in(text: str) -> set[str]:
    """Return the exception names that appear anywhere in a docstring."""
    _, _, raised = text.partition("Raises")
    names = set(re.findall(r"^ +([A-Z]\w+(?:, [A-Z]\w+)*):", raised, re.MULTILINE))
    names |= set(re.findall(r"\b[A-Z]\w+Error\b", text))
    return {each for name in names for each in name.split(", ")}


@pytest.mark.parametrize("module", PUBLIC_MODULES)
def test_every_exception_named_in_docstring_is_importable(module: str) -> None:
    named = {error for _, text in docstrings_of(module) for error in errors_in(text)}
    assert "TimeoutError" in named
    others = (builtins, threading, raftcoord, importlib.import_module(module))
    assert not [error for error in named if not any(hasattr(other, error) for other in others)]


def test_unknown_package_attribute_raises_attribute_error() -> None:
    with pytest.raises(AttributeError, match="Semaphor"):
        raftcoord.Semaphor  # noqa: B018


def test_importing_package_or_pytest_plugin_loads_no_heavy_dependency() -> None:
    program = (
        "import sys, raftcoord, raftcoord.testing.pytest_plugin; "
        "print([name for name in ('uvloop', 'msgpack', 'msgspec', 'pysyncobj') if name in sys.modules])"
    )
    done = subprocess.run([sys.executable, "-c", program], capture_output=True, text=True, check=True)
    assert done.stdout.strip() == "[]"


def test_importing_package_loads_neither_ssl_nor_third_party_package() -> None:
    """gevent must be able to patch `ssl` afterwards."""
    program = (
        "import sys; before = set(sys.modules); import raftcoord; "
        "new = {name.partition('.')[0] for name in sys.modules.keys() - before}; "
        "new.discard('_missing_stdlib_info'); "  # part of Python 3.15, but not in its list
        "print(*new - (sys.stdlib_module_names - {'ssl'}))"
    )
    done = subprocess.run([sys.executable, "-c", program], capture_output=True, text=True, check=True)
    assert done.stdout.strip() == "raftcoord"


@pytest.mark.parametrize("module", PUBLIC_MODULES)
def test_every_public_exception_derives_from_raftcoord_error(module: str) -> None:
    errors = [cls for cls in classes_of(module) if issubclass(cls, BaseException)]
    assert [error for error in errors if not issubclass(error, raftcoord.RaftcoordError)] == []


def test_public_exceptions_keep_builtin_base_classes() -> None:
    assert issubclass(raftcoord.ObserveError, OSError)
    assert issubclass(raftcoord.LocalClusterError, RuntimeError)
