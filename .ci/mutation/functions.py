"""The functions of the product, their mutants, and how a mutant takes the place of its function.

Files are never touched. The changed source is compiled, and the function object that everybody refers to
gets the new code, so that imported names, bound methods and tables of functions run it too.
"""

from __future__ import annotations

import ast
import gc
import hashlib
import importlib
import types
from collections import Counter
from collections.abc import Iterable, Iterator
from dataclasses import dataclass
from pathlib import Path
from typing import Final

from mutation.operators import AnyFunction, Change, Changes, Source

GENERATED: Final = "sync"  # modules that begin so are made from others
# For people, and for the simulation, which asks whether all parts have come to rest.
UNJUDGED: Final = frozenset({"__repr__", "__str__", "is_at_rest", "at_work"})
ALSO_ASKED_BY_THE_PRODUCT: Final = frozenset(
    {"Outbox.is_at_rest", "Rounds.is_at_rest", "CopyOnWrite.is_at_rest"}
)
WITHOUT_JUDGE: Final = "__main__.py"  # runs in processes of its own only


@dataclass(frozen=True, slots=True, eq=False)
class Function:
    """A function or method; those inside it are part of it. `name` is unique within the module."""

    file: str
    name: str
    source: Source
    node: AnyFunction
    owner: ast.ClassDef | None

    @property
    def key(self) -> str:
        """Name the function for people and for the files that this tool writes."""
        return f"{self.file}:{self.name}"

    @property
    def first_line(self) -> int:
        """Return the line that Python takes for the first one: that of the first decorator."""
        return min([self.node.lineno, *(decorator.lineno for decorator in self.node.decorator_list)])

    @property
    def last_line(self) -> int:
        return self.node.end_lineno or self.node.lineno

    def digest(self) -> str:
        """Return a short hash of the text, which tells whether lines counted in it are still the same."""
        return hashlib.sha256(self.source.of(self.node)).hexdigest()[:12]


@dataclass(frozen=True, slots=True, eq=False)
class Mutant:
    """A function with one change. `text` has the changed lines, and is the same wherever they stand."""

    function: Function
    change: Change
    text: str

    @property
    def key(self) -> str:
        return f"{self.function.key}\n{self.text}"

    def changed_text(self) -> bytes:
        """Return the whole file with the change."""
        text, change = self.function.source.text, self.change
        return text[: change.start] + change.new + text[change.end :]


def module_name(file: str) -> str:
    """Return the dotted name of a file of the product."""
    return file.removesuffix(".py").removesuffix("/__init__").replace("/", ".")


def functions_in(root: Path, places: Iterable[str]) -> list[Function]:
    """Return the functions of all files whose path begins with one of `places`."""
    found: list[Function] = []
    for place in places:
        paths = [root / place] if place.endswith(".py") else sorted((root / place).rglob("*.py"))
        for path in paths:
            if not path.name.startswith(GENERATED) and path.name != WITHOUT_JUDGE:
                found += _functions_of(path.relative_to(root).as_posix(), path.read_bytes())
    return found


def _functions_of(file: str, text: bytes) -> Iterator[Function]:
    source, seen = Source(text), Counter[str]()
    pending: list[tuple[str, ast.ClassDef | None, list[ast.stmt]]] = [("", None, ast.parse(text).body)]
    while pending:
        prefix, owner, body = pending.pop()
        for node in body:
            if isinstance(node, ast.ClassDef):
                pending.append((f"{prefix}{node.name}.", node, node.body))
            elif isinstance(node, ast.FunctionDef | ast.AsyncFunctionDef):
                name = prefix + node.name
                if node.name in UNJUDGED and name not in ALSO_ASKED_BY_THE_PRODUCT:
                    continue
                if any(ast.unparse(each) == "overload" for each in node.decorator_list):
                    continue  # only type checkers read it
                seen[name] += 1  # a property and its setter have the same name
                yield Function(file, name if seen[name] == 1 else f"{name}#{seen[name]}", source, node, owner)


def mutants_of(function: Function) -> Iterator[Mutant]:
    """Yield the mutants of a function, each text once."""
    seen = Counter[str]()
    for change in Changes(function.source, function.node, function.owner).all():
        text = _changed_lines(function.source.text, change)
        seen[text] += 1
        yield Mutant(function, change, text if seen[text] == 1 else f"{text}\n({seen[text]})")


def _changed_lines(text: bytes, change: Change) -> str:
    begin = text.rfind(b"\n", 0, change.start) + 1
    end = text.find(b"\n", change.end)
    old = text[begin:end].decode()
    new = (text[begin : change.start] + change.new + text[change.end : end]).decode()
    indent = len(old) - len(old.lstrip())
    return "\n".join(
        f"{sign} {line[indent:]}" for sign, part in (("-", old), ("+", new)) for line in part.splitlines()
    )


class Installer:
    """Puts mutants in place of the functions that this process has loaded."""

    def __init__(self, files: Iterable[str]) -> None:
        names = {importlib.import_module(module_name(file)).__file__: file for file in files}
        self._loaded: dict[tuple[str, int], list[types.FunctionType]] = {}
        for each in gc.get_objects():
            if type(each) is types.FunctionType and each.__code__.co_filename in names:
                place = names[each.__code__.co_filename], each.__code__.co_firstlineno
                self._loaded.setdefault(place, []).append(each)

    def install(self, mutant: Mutant) -> bool:
        """Replace the function's code for good; False if the change is no valid code or changes nothing.

        Raises:
            LookupError: this process has not loaded the function.
        """
        function = mutant.function
        loaded = [
            each
            for each in self._loaded.get((function.file, function.first_line), [])
            if each.__name__ == function.node.name
        ]
        if not loaded:
            raise LookupError(f"{function.key} is not loaded")
        code = compiled(mutant, loaded[0].__code__.co_filename)
        if code is None:
            return False
        for each in loaded:
            each.__code__ = code
        return True


def compiled(mutant: Mutant, filename: str) -> types.CodeType | None:
    """Return the code of the changed function; None if the change is no valid code or changes nothing."""
    function = mutant.function
    try:
        original = _code_in(function.source.text, function, filename)
        code = _code_in(mutant.changed_text(), function, filename)
    except SyntaxError:
        return None
    same = code.co_code == original.co_code and code.co_consts == original.co_consts
    return None if same and code.co_names == original.co_names else code


def _code_in(text: bytes, function: Function, filename: str) -> types.CodeType:
    tree = ast.parse(text)
    node = next(
        node
        for node in ast.walk(tree)
        if isinstance(node, ast.FunctionDef | ast.AsyncFunctionDef) and node.lineno == function.node.lineno
    )
    # New code needs the variables of enclosing scopes that the old one had, and remains a generator if that
    # was one. So the old body stays, where it is never reached.
    old = [part for part in function.node.body if not isinstance(part, ast.Global | ast.Nonlocal)]
    never = ast.If(ast.Constant(False), old or [ast.Pass()], [])
    node.body.append(ast.fix_missing_locations(ast.copy_location(never, node.body[-1])))
    pending = [compile(tree, filename, "exec", dont_inherit=True)]
    while pending:
        code = pending.pop()
        if code.co_firstlineno == function.first_line and code.co_name == function.node.name:
            return code
        pending.extend(const for const in code.co_consts if isinstance(const, types.CodeType))
    raise LookupError(f"{function.key} is not in its own file")
