"""Writes `objects/KIND/sync.py` and the public names, from the asyncio classes in `objects/KIND/*handle.py`.

At the end, it has `docs/generated.py` write the parts of the manual that come from the code.

Each of these classes gets a synchronous twin: the same name, public members, signatures and docstrings.
  1. A coroutine method runs on the loop thread. A plain method and a property run in the caller's thread, on
     its behalf. `raftcoord/sync/handle.py` says why, and what becomes of callbacks and iterables.
  2. To write the method `name` of the twin `X` by hand, put it as `_name` into a class `SyncX` in
     `sync_base.py`, next to the handle. `X` then inherits from `SyncX`, and `name` calls `_name`. If that
     returns twins, their class comes first among its arguments. It may be in a base of `SyncX` in that file.
  3. What returns a `Guard` has no twin, because a thread cannot be cancelled. What `__await__` calls has none
     either, because who makes a twin waits for the asyncio object.
  4. What `@acquires` marks returns what `with` takes as well, and so does what returns a `Block`.
  5. The caller's thread converts arguments and results whose type has a `T`; see `SyncTypedHandle`.
  6. If a constructor needs a client, then another object calls it (`Queue.claim`), and the twin has none.
"""

from __future__ import annotations

import argparse
import ast
import re
import subprocess
import sys
from pathlib import Path
from textwrap import indent
from typing import TypeAlias

ROOT = Path(__file__).resolve().parents[1]
Method: TypeAlias = ast.FunctionDef | ast.AsyncFunctionDef
Names: TypeAlias = dict[str, str]  # each with the module that has it

HEADER = '''# `make generate` writes this file from the `*handle.py` next to it. Edit those, and run it again.
"""The synchronous objects of this folder; `raftcoord.sync.handle` says what they have in common."""

from __future__ import annotations

'''
BEGIN = (
    "# `make generate` writes the lines from here on, from the classes in `objects` and the imports above.\n"
)
END = "# The generated lines end here.\n"

SPECIAL_METHODS = {
    "__aenter__": "__enter__",
    "__aexit__": "__exit__",
    "__aiter__": "__iter__",
    "__anext__": "__next__",
}
TYPES = {"AsyncIterator": "Iterator", "Block": "SyncBlock"}
WORDS = {  # of docstrings
    r"\btask(s?)\b": r"thread\1",
    r"\basync with\b": "with",
    r"\bit must not block\b": "it has its own thread",
}


class Module:
    """A file of the package: its classes, and where the names come from that it can use."""

    def __init__(self, path: Path, root: Path) -> None:
        self.path = path
        self.name = ".".join(path.relative_to(root).with_suffix("").parts)
        self.text = path.read_text(encoding="utf-8")
        self.classes: dict[str, ast.ClassDef] = {}
        self.names: Names = {}
        for node in ast.parse(self.text).body:
            if isinstance(node, ast.ImportFrom):
                self.names |= {alias.name: node.module or "" for alias in node.names}
            elif isinstance(node, ast.AnnAssign):
                self.names[ast.unparse(node.target)] = self.name
            elif isinstance(node, ast.ClassDef | ast.FunctionDef):
                self.names[node.name] = self.name
            if isinstance(node, ast.ClassDef):
                self.classes[node.name] = node

    def docstring(self, node: ast.ClassDef | Method) -> str:
        """Return a docstring as the source has it, but in the words of threads; "" if there is none."""
        if ast.get_docstring(node) is None:
            return ""
        text = ast.get_source_segment(self.text, node.body[0]) or ""
        for asynchronous, synchronous in WORDS.items():
            text = re.sub(asynchronous, synchronous, text)
        return text

    def overload(self, method: Method) -> str:
        """Return one of several signatures of a method as the source has it, but synchronous."""
        lines = self.text.splitlines(keepends=True)[method.lineno - 1 : method.end_lineno]
        return "\n    @overload\n" + "".join(lines).replace("async def", "def", 1)


class Folder:
    """The asyncio classes of one folder in `objects`, and the text of their twins; it may have none."""

    def __init__(self, folder: Path, root: Path) -> None:
        package = root / "raftcoord"
        handles = [Module(path, root) for path in sorted(folder.glob("*handle.py"))]
        asynchronous = [Module(path, root) for path in package.glob("client/*handle.py")] + handles
        by_hand = [Module(path, root) for path in (*package.glob("sync/*.py"), *folder.glob("sync_base.py"))]

        self.path, self.name = folder, ".".join(folder.relative_to(root).parts)
        self.names: Names = {module.path.stem: self.name for module in handles}
        self.names["public"] = "raftcoord.protocol.public"
        for module in (*asynchronous, *by_hand):
            self.names |= module.names
        types = {TYPES[name]: home for name, home in self.names.items() if name in TYPES}
        self.names = types | self.names
        self.classes = {name: node for module in asynchronous for name, node in module.classes.items()}
        self.by_hand = {name: node for module in by_hand for name, node in module.classes.items()}
        self.homes = {
            name: module for module in handles for name in module.classes if "Handle" in self.lineage(name)
        }
        bases_first = sorted(self.homes, key=lambda name: len(self.lineage(name)))
        text = "".join(self.twin(name) for name in bases_first)
        # A thread cannot await what a function returns.
        self.text = re.sub(r" \| Awaitable\[[^]]*\]", "", text)

    def lineage(self, name: str) -> list[str]:
        """Return the name of a class, that of its base, and so on, up to the first that is not known here."""
        names = [name]
        while (node := self.classes.get(names[-1])) is not None and node.bases:
            names.append(ast.unparse(node.bases[0]).partition("[")[0])
        return names

    def source(self) -> str:
        """Return the text of `sync.py`, not formatted yet."""
        nodes = list(ast.walk(ast.parse(self.text)))
        used = {node.id for node in nodes if isinstance(node, ast.Name)}
        used -= {node.arg for node in nodes if isinstance(node, ast.arg)} | self.homes.keys()
        imports = [f"from {self.names[name]} import {name}\n" for name in sorted(used & self.names.keys())]
        return HEADER + "".join(imports) + self.text

    def results(self) -> Names:
        """Return the types of this folder that the methods return, such as `SemaphoreStatus`."""
        types = set(re.findall(r"\w+", " ".join(re.findall(r"-> (.+):\n", self.text)))) - self.homes.keys()
        return {name: home for name, home in self.names.items() if name in types and self.name in home}

    def errors(self) -> Names:
        """Return the exceptions that this folder adds, such as `TopicDeleted`."""
        bases = {name: self.lineage(name)[-1] for name in self.classes}
        return {
            name: home
            for name, home in self.names.items()
            if self.name in home and self.names.get(bases.get(name, "")) == "raftcoord.protocol.errors"
        }

    def twin(self, name: str) -> str:
        """Return the text of a synchronous class."""
        home, node, base = self.homes[name], self.classes[name], self.lineage(name)[1]
        if f"Sync{name}" in self.by_hand:
            base = f"Sync{name}"
        elif base not in self.homes:
            base = next(f"Sync{name}" for name in self.lineage(base) if f"Sync{name}" in self.by_hand)
        parameters = next(
            (text[text.index("[") :] for text in map(ast.unparse, node.bases) if "[" in text), ""
        )
        decorator = "" if name.startswith("_") else '@public("raftcoord")'
        text = f"""
{decorator}
class {name}({base}{parameters and f", Generic{parameters}"}):
    {home.docstring(node)}
    _aio: {home.path.stem}.{name}{parameters}
{self.constructor(name)}"""
        methods = {method.name: method for method in node.body if isinstance(method, Method)}
        awaited = ast.unparse(methods["__await__"]) if "__await__" in methods else ""
        for method in methods.values():
            is_public = method.name in SPECIAL_METHODS or not method.name.startswith("_")
            if is_public and f"self.{method.name}(" not in awaited and "Guard[" not in result_of(method):
                text += "".join(map(home.overload, self.overloads(name, method.name)))
                text += self.method(name, method)
        return text

    def overloads(self, owner: str, name: str) -> list[Method]:
        """Return the signatures of a method that has several."""
        methods = [method for method in self.classes[owner].body if isinstance(method, Method)]
        return [method for method in methods if method.name == name and is_overload(method)]

    def is_typed(self, name: str) -> bool:
        """Tell whether an object holds values of a type `T`, which the caller's thread converts."""
        return "TypedHandle" in self.lineage(name)

    def is_awaitable(self, name: str) -> bool:
        """Tell whether users of asyncio await an object itself."""
        return any(isinstance(node, Method) and node.name == "__await__" for node in self.classes[name].body)

    def constructor(self, name: str) -> str:
        """Return the text of a constructor; "" if only other objects call it."""
        method = next(
            node
            for base in self.lineage(name)
            for node in self.classes[base].body
            if isinstance(node, ast.FunctionDef) and node.name == "__init__"
        )
        signature = ast.unparse(method.args)
        if "client: Client | None" not in signature:
            return ""
        wait = "        self._awaited()\n" if self.is_awaitable(name) else ""
        takes_twins = any(re.search(rf"\b{twin}\[", signature) for twin in self.homes)
        note = "  # type: ignore[arg-type]  # it unwraps them" if takes_twins else ""
        return f"""
    def __init__({signature}) -> None:
        client = given_or_current(client)
        aio = {self.homes[name].path.stem}.{name}({arguments(method)}){note}
        {"SyncTypedHandle" if self.is_typed(name) else "SyncHandle"}.__init__(self, client, aio)
{wait}"""

    def method(self, owner: str, method: Method) -> str:
        """Return the text of a method or property."""
        result = re.sub(r"\w+", lambda word: TYPES.get(word[0], word[0]), result_of(method))
        is_property = any(ast.unparse(decorator) == "property" for decorator in method.decorator_list)
        call = method.name if is_property else f"{method.name}({arguments(method)})"
        by_hand = self.by_hand.get(f"Sync{owner}")
        bases = [] if by_hand is None else [self.by_hand.get(ast.unparse(base)) for base in by_hand.bases]
        shared = [base for base in bases if base is not None and self.names[base.name].startswith(self.name)]
        if by_hand is not None and any(
            f"def _{method.name}(" in ast.unparse(one) for one in (by_hand, *shared)
        ):
            twins = [name for name in self.homes if re.search(rf"\b{name}\b", result)]
            given = ", ".join([*twins, arguments(method, converts=False)])
            body = f"return self._{method.name}({given})"
        elif result.startswith("SyncBlock["):
            body = f"return SyncBlock(self, self._aio.{call})"
        elif result == result_of(method):
            body = self.body(owner, method, f"self._aio.{call}")
        else:
            sys.exit(
                f"{self.homes[owner].path}: what {owner}.{method.name} returns is for asyncio only. "
                f"Write its synchronous form as Sync{owner}._{method.name} in sync_base.py."
            )
        lines = [self.homes[owner].docstring(method), *body.splitlines()]
        decorator = "@property" if is_property else "@ends_block" if method.name == "__aexit__" else ""
        return f"""
    {decorator}
    def {SPECIAL_METHODS.get(method.name, method.name)}({ast.unparse(method.args)}) -> {result}:
""" + "".join(f"        {line}\n" for line in lines if line)

    def body(self, owner: str, method: Method, call: str) -> str:
        """Return the statements with which a thread makes a call of the asyncio object."""
        result, is_coroutine = result_of(method), isinstance(method, ast.AsyncFunctionDef)
        acquires = any(ast.unparse(decorator) == "acquires" for decorator in method.decorator_list)
        if is_coroutine:
            results = [result, *map(result_of, self.overloads(owner, method.name))]
            has_value = self.is_typed(owner) and any(re.search(r"\bT\b", one) for one in results)
            finish = ", self._acquired" if acquires else ", self._value" if has_value else ""
            call = f"self._client.run({call}{finish})"
        kind = result.partition("[")[0]
        if kind == owner:
            return f"{call}\nreturn self" if is_coroutine else "return self"
        if kind in self.homes:
            call = f"{kind}(self._client, {call})"
            if self.is_awaitable(kind):  # as the last step, for it may bring a grant
                return f"with on_behalf_of_this_thread():\n    made = {call}\nreturn made._awaited()"
        statement = call if result == "None" else f"return {call}"
        return statement if is_coroutine else f"with on_behalf_of_this_thread():\n    {statement}"


def is_overload(method: Method) -> bool:
    """Tell whether this is only one of the signatures of a method."""
    return any(ast.unparse(decorator) == "overload" for decorator in method.decorator_list)


def result_of(method: Method) -> str:
    """Return the type of what a method returns, as text."""
    return "None" if method.returns is None else ast.unparse(method.returns)


def arguments(method: Method, *, converts: bool = True) -> str:
    """Return the text of the arguments with which a twin calls a method of the asyncio object.

    `converts`: with values as they are stored, and not as the user gave them.
    """

    def argument(parameter: ast.arg) -> str:
        name, kind = parameter.arg, "" if parameter.annotation is None else ast.unparse(parameter.annotation)
        if kind == "Client | None":
            return f"{name}.aio"
        if re.match(r"Callable\[.*, object\]", kind):  # nobody needs its result, so it is a callback
            return f"on_callback_thread({name})"
        if method.name == "__init__":
            return name
        is_value = converts and re.search(r"\bT\b", kind) is not None
        if kind.startswith("Iterable["):
            return f"list(map(self._stored, each_of({name})))" if is_value else f"list(each_of({name}))"
        return f"self._stored({name})" if is_value else name

    given = method.args
    texts = [argument(parameter) for parameter in (*given.posonlyargs, *given.args)[1:]]
    texts += [f"*{given.vararg.arg}"] if given.vararg is not None else []
    texts += [f"{parameter.arg}={argument(parameter)}" for parameter in given.kwonlyargs]
    texts += [f"**{given.kwarg.arg}"] if given.kwarg is not None else []
    return ", ".join(texts)


def with_names(path: Path, objects: Names) -> str:
    """Return the text of a module of public names, with those of the objects between its two marks.

    `raftcoord/__init__.py` imports at first use what it imports for type checkers, and so all objects.
    """
    above, _, rest = path.read_text(encoding="utf-8").partition(BEGIN)
    public, homes = set(objects), dict(objects)
    for statement in ast.parse(above).body:
        for node in ast.walk(statement):
            if isinstance(node, ast.ImportFrom) and (node.module or "").startswith("raftcoord"):
                public |= {alias.name for alias in node.names}
                if isinstance(statement, ast.If) and node.module != "raftcoord":  # `aio` is a module
                    homes |= {alias.name: node.module or "" for alias in node.names}
    imports = "".join(f"from {home} import {name}\n" for name, home in objects.items())
    generated = f"# isort: split\n{imports}\n__all__ = {sorted(public)}\n"
    if path.name == "__init__.py":
        imports = f"if TYPE_CHECKING:\n{indent(imports, ' ' * 4)}"
        generated = f"{imports}\n__all__ = {sorted(public)}\n\n_HOMES = {dict(sorted(homes.items()))}\n"
    return f"{above}{BEGIN}{generated}{END}{rest.partition(END)[2]}"


def formatted(path: Path, text: str, root: Path) -> str:
    """Return the text of a file as `ruff` wants it, with its imports and `__all__` in order."""
    settings = ["--config", str(ROOT / "pyproject.toml"), "--stdin-filename", str(path)]
    for command in (["check", "--fix-only", "--quiet", "--select", "I,RUF022"], ["format"]):
        ruff = [sys.executable, "-m", "ruff", *command, *settings, "-"]
        text = subprocess.run(
            ruff, input=text, stdout=subprocess.PIPE, check=True, cwd=root, text=True
        ).stdout
    return text


def generate(root: Path) -> dict[Path, str]:
    """Return what each generated file must contain."""
    package = root / "raftcoord"
    paths = sorted({path.parent for path in package.glob("objects/*/*handle.py")})
    folders = [folder for path in paths if (folder := Folder(path, root)).homes]
    errors: Names = {}
    results: Names = {}
    twins: Names = {}
    originals: Names = {}
    for folder in folders:
        errors |= folder.errors()
        results |= folder.results()
        public = [name for name in folder.homes if not name.startswith("_")]
        twins |= dict.fromkeys(public, f"{folder.name}.sync")
        originals |= {name: folder.homes[name].name for name in public}
    texts = {folder.path / "sync.py": folder.source() for folder in folders}
    texts[package / "__init__.py"] = with_names(package / "__init__.py", errors | results | twins)
    texts[package / "aio.py"] = with_names(package / "aio.py", results | originals)
    return {path: formatted(path, text, root) for path, text in texts.items()}


def main(options: list[str], root: Path = ROOT) -> None:
    parser = argparse.ArgumentParser(description="Write the synchronous objects and the public names.")
    parser.add_argument("--check", action="store_true", help="write nothing; fail if a file is out of date")
    is_check = parser.parse_args(options).check
    for path, text in generate(root).items():
        if path.exists() and path.read_text(encoding="utf-8") == text:
            continue
        name = path.relative_to(root)
        if is_check:
            sys.exit(f"{name} is out of date: run `make generate`, and commit what it writes")
        path.write_text(text, encoding="utf-8")
        print(f"wrote {name}")


if __name__ == "__main__":
    main(sys.argv[1:])
    # In a process of its own, which imports what was just written.
    manual = [sys.executable, str(ROOT / "docs" / "generated.py"), *sys.argv[1:]]
    sys.exit(subprocess.run(manual, check=False).returncode)
