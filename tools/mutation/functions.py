"""Finds the functions to mutate, and installs a mutant in the running process.

Source files are never modified. The mutated source is compiled and assigned to the existing function's
`__code__`, so that imported names, bound methods and dispatch tables all run the mutant.
"""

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

# Not mutated: debugging output, and the quiescence predicates that only the simulation calls.
UNJUDGED: Final = frozenset({"__repr__", "__str__", "is_at_rest", "at_work"})
ALSO_ASKED_BY_THE_PRODUCT: Final = frozenset(
    {"CopyOnWrite.is_at_rest", "SessionCleanup.is_at_rest", "SlowDiskTransfer.is_at_rest"}
)


@dataclass(frozen=True, slots=True, eq=False)
class Function:
    """A function or method, including its nested functions. `name` is unique within the module."""

    file: str
    name: str
    source: Source
    node: AnyFunction
    owner: ast.ClassDef | None

    @property
    def key(self) -> str:
        """The function's identifier in reports and cache files."""
        return f"{self.file}:{self.name}"

    @property
    def first_line(self) -> int:
        """The function's `co_firstlineno`, which is the line of its first decorator, if it has one."""
        return min([self.node.lineno, *(decorator.lineno for decorator in self.node.decorator_list)])

    @property
    def last_line(self) -> int:
        return self.node.end_lineno or self.node.lineno

    def digest(self) -> str:
        """Return a short hash of the source, to detect that recorded line offsets are out of date."""
        return hashlib.sha256(self.source.of(self.node)).hexdigest()[:12]


@dataclass(frozen=True, slots=True, eq=False)
class Mutant:
    """A function with one mutation. `text` is the diff, which does not depend on line numbers."""

    function: Function
    change: Change
    text: str

    @property
    def key(self) -> str:
        return f"{self.function.key}\n{self.text}"

    def changed_text(self) -> bytes:
        """Return the whole source file with the mutation applied."""
        text, change = self.function.source.text, self.change
        return text[: change.start] + change.new + text[change.end :]


def module_name(file: str) -> str:
    """Return the dotted module name of a source file."""
    return file.removesuffix(".py").removesuffix("/__init__").replace("/", ".")


def functions_in(root: Path, files: Iterable[str]) -> list[Function]:
    """Return the functions to mutate in `files`, which are relative to `root`."""
    return [function for file in files for function in _functions_of(file, (root / file).read_bytes())]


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
                    continue  # never executed
                seen[name] += 1  # a property and its setter have the same name
                yield Function(file, name if seen[name] == 1 else f"{name}#{seen[name]}", source, node, owner)


def mutants_of(function: Function) -> Iterator[Mutant]:
    """Yield a function's mutants. Identical diffs are numbered, so that each `text` is unique."""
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
    """Patches mutants into the functions that this process has imported."""

    def __init__(self, files: Iterable[str]) -> None:
        names = {importlib.import_module(module_name(file)).__file__: file for file in files}
        self._loaded: dict[tuple[str, int], list[types.FunctionType]] = {}
        for each in gc.get_objects():
            if type(each) is types.FunctionType and each.__code__.co_filename in names:
                place = names[each.__code__.co_filename], each.__code__.co_firstlineno
                self._loaded.setdefault(place, []).append(each)

    def install(self, mutant: Mutant) -> bool:
        """Replace the function's code permanently; return False if the mutant is invalid or changes nothing.

        Raises:
            LookupError: this process has not loaded the function.
        """
        function = mutant.function
        loaded = [
            each
            for each in self._loaded.get((function.file, function.first_line), [])
            if each.__code__.co_name == function.node.name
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
    """Compile the mutated function; return None on a syntax error or if the bytecode is unchanged."""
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
    # The new code must have the same free variables as the old, and a generator must stay a generator.
    # Appending the old body as dead code ensures both.
    old = [part for part in function.node.body if not isinstance(part, ast.Global | ast.Nonlocal)]
    never = ast.If(ast.Constant(False), old or [ast.Pass()], [])
    node.body.append(ast.fix_missing_locations(ast.copy_location(never, node.body[-1])))
    pending = [compile(tree, filename, "exec", dont_inherit=True)]
    while pending:
        code = pending.pop()
        if code.co_firstlineno == function.first_line and code.co_name == function.node.name:
            return code
        pending.extend(const for const in code.co_consts if isinstance(const, types.CodeType))
    raise LookupError(f"cannot find {function.key} in its compiled file")
