"""Describes the stable interfaces of the imported raftcoord, which may be any release, as flat facts."""

import enum
import importlib
import inspect
import json
import re
import tomllib
from collections.abc import Iterable, Iterator
from pathlib import Path
from typing import Any, Final

import click
import yaml
from click.testing import CliRunner

import raftcoord
from raftcoord.cli.app import cli

ROOT: Final = Path(raftcoord.__file__).parents[1]
MODULES: Final = {  # with their public names; None means `__all__`
    "raftcoord": None,
    "raftcoord.aio": None,
    "raftcoord.dask": None,
    "raftcoord.celery": None,
    "raftcoord.dramatiq": None,
    "raftcoord.testing": None,
    "raftcoord.local.local_cluster": ["LocalCluster"],
}
# The documented methods of the `raftcoord_chaos` fixture and of its table.
CHAOS_METHODS: Final = ("run", "cause")
TABLE_METHODS: Final = ("get", "keys", "change", "__getitem__", "__setitem__", "__delitem__")
PROTOCOL_METHOD: Final = re.compile(r"__(a?(enter|exit|iter|next)|await|call|len|getitem|contains)__")
PLUGIN: Final = "raftcoord/testing/pytest_plugin.py"
# Names that are read from files: kind, files and pattern. `make lint` keeps the generated pages current.
LISTED: Final = (
    ("metric", "docs/**/*.md", r"^\| `(raftcoord_\w+)` \|.*\*\(((?:gauge|counter|histogram).*)\)\* \|$"),
    ("alert", "cluster/alerts.yml", r"- alert: (\w+)"),
    ("log event", "docs/reference/log-events.md", r"(?:^\||,) `(\w+)`(?=[\w`, ]* \| \w)"),
    ("environment variable", "raftcoord/**/*.py", r'"(RAFTCOORD_\w*[A-Z])"'),
    ("pytest fixture", PLUGIN, r"^@pytest.fixture.*\ndef (raftcoord_\w+)"),
    ("pytest option", PLUGIN, r'"(--raftcoord-[\w-]+)"'),
    ("go", "clients/go/*.go", r"^(?:type|func)(?: \(\w+ \*?([A-Z]\w*)\S*\))? ([A-Z]\w*)"),
    ("go", "clients/go/*.go", r"^(?:const|var) ([A-Z]\w*)"),
    ("typescript", "clients/typescript/src/index.ts", r"(\w+)(?=(?:,[\w\s,]*|\s*)\} from)"),
)
# These patterns rely on the layout that gofmt and Prettier produce.
GO_GROUP: Final = re.compile(r"^(?:const|var) \($(.*?)^\)", re.MULTILINE | re.DOTALL)
GO_STRUCT: Final = re.compile(r"^type ([A-Z]\w*)(?:\[.*\])? struct \{$((?s:.*?))^\}", re.MULTILINE)
GO_MEMBER: Final = re.compile(r"^\t(\w+(?:, \w+)*)(?:[^=/\n]*= (\S+))?", re.MULTILINE)
TYPESCRIPT_TYPE: Final = re.compile(
    r"^(?:export )?(?:class|interface) (\w+)(?:<.*?>)?(?: extends (.*))? \{$((?s:.*?))^\}", re.MULTILINE
)
TYPESCRIPT_INTERNAL: Final = re.compile(r"@internal(?s:.*?)\*/\n.*")
TYPESCRIPT_MEMBER: Final = re.compile(
    r"^(?:  (?:(?:override|static|readonly|async|get) )*|    (?:public readonly|public|readonly) )"
    r"\*?(?!constructor\b)(\w+|\[[\w.]+\])(?:\??[:(<]| =)",
    re.MULTILINE,
)

Facts = Iterator[tuple[str, Any]]


def optional_module(name: str) -> Any:
    """Import a module, or return None if this release lacks it."""
    path = ROOT.joinpath(*name.split("."))
    return importlib.import_module(name) if path.is_dir() or path.with_suffix(".py").exists() else None


def literal(value: Any) -> str:
    """Return a value as text that is the same in every Python version and process."""
    return repr(value) if type(value) in (type(None), bool, int, float, str, bytes, tuple) else "(object)"


def signature_facts(path: str, function: Any) -> Facts:
    signature, required = inspect.signature(function), []
    parameters = [each for name, each in signature.parameters.items() if name not in ("self", "cls")]
    for position, parameter in enumerate(parameters, 1):
        if parameter.kind is parameter.VAR_KEYWORD:
            yield f"{path}(**)", True
        elif parameter.kind is parameter.VAR_POSITIONAL:
            yield f"{path}(*) position", position
        else:
            key = f"{path}({parameter.name})"
            if parameter.kind is not parameter.KEYWORD_ONLY:
                yield f"{key} position", position
            if parameter.kind is not parameter.POSITIONAL_ONLY:
                yield f"{key} keyword", True
            if parameter.default is parameter.empty:
                required.append(parameter.name)
            else:
                yield f"{key} default", literal(parameter.default)
    yield f"{path}() requires", " ".join(required)


def python_facts(path: str, value: Any) -> Facts:
    yield path, True
    if inspect.isclass(value):
        yield from class_facts(path, value)
    elif inspect.isfunction(value) or inspect.ismethod(value):
        yield f"{path}() async", inspect.iscoroutinefunction(inspect.unwrap(value))
        yield from signature_facts(path, value)


def class_facts(path: str, cls: Any) -> Facts:
    if issubclass(cls, enum.Enum):
        yield from ((f"{path}.{member.name}", literal(member.value)) for member in cls)
        return
    names = {name for base in cls.__mro__ if base.__module__.startswith("raftcoord") for name in vars(base)}
    if issubclass(cls, BaseException):
        yield from ((f"{path} is a {base.__name__}", True) for base in cls.__mro__[1:-2])
    elif issubclass(cls, tuple):
        yield f"{path} unpacks to", " ".join(cls._fields)
    elif "__init__" in names:
        yield from signature_facts(path, cls.__init__)
    for name in names | set(getattr(cls, "__dataclass_fields__", ())):
        if PROTOCOL_METHOD.fullmatch(name):
            yield f"{path}.{name}", True
        elif name[0].islower():
            member = getattr(cls, name, None)
            yield from python_facts(f"{path}.{name}", None if inspect.isclass(member) else member)


def command_facts(path: str, command: Any) -> Facts:
    """Describe a command and its subcommands."""
    required, position = [], 0
    for parameter in command.params:
        position += (is_argument := isinstance(parameter, click.Argument))
        names = [f"${position}"] if is_argument else [*parameter.opts, *parameter.secondary_opts]
        required += names[:1] * parameter.required
        is_flag = getattr(parameter, "is_flag", False)
        for name in names:
            yield f"{path} {name}", "flag" if is_flag else "value"
            yield from ((f"{path} {name}={each}", True) for each in getattr(parameter.type, "choices", ()))
            if parameter.multiple or parameter.nargs == -1:
                yield f"{path} {name} repeats", True
            if type(parameter.default) in (int, float, str):
                yield f"{path} {name} default", str(parameter.default)
    yield f"{path} requires", " ".join(required)
    for name, subcommand in getattr(command, "commands", {}).items():
        yield from command_facts(f"{path} {name}", subcommand)


def setting_facts() -> Facts:
    """Describe a replica's settings. `serve` parses its own arguments, so only its help lists them."""
    text = CliRunner().invoke(cli, ["serve", "--help"], env={"COLUMNS": "80", "NO_COLOR": "1"}).output
    for flag, description in re.findall(r"^  (--[\w-]+)(.*(?:\n {4}.*)*)", text, re.MULTILINE):
        yield f"setting {flag}", True
        if default := re.search(r"[\[(]default:\s+([^\s\])]+)[\])]", description):
            yield f"setting {flag} default", default[1]


def key_facts(path: str, table: Any) -> Facts:
    for key, value in table.items() if isinstance(table, dict) else ():
        yield f"{path} {key}", True
        yield from key_facts(f"{path} {key}", value)


def file_facts() -> Facts:
    for kind, files, pattern in LISTED:
        for file in ROOT.glob(files):
            if not file.stem.endswith("_test"):
                for match in re.finditer(pattern, file.read_text("utf-8"), re.MULTILINE):
                    yield " ".join([kind, *filter(None, match.groups())]), True
    for file in ROOT.glob("cluster/chart/values.yaml"):
        yield from key_facts("chart value", yaml.safe_load(file.read_bytes()))
    project = tomllib.loads((ROOT / "pyproject.toml").read_text("utf-8"))["project"]
    for extra in project["optional-dependencies"].keys() - {"bench", "dev", "docs"}:
        yield f"extra {extra}", True
    for group, entries in {"scripts": project["scripts"], **project["entry-points"]}.items():
        yield f"entry point {group}", entries.get("raftcoord")


def go_facts(source: str) -> Facts:
    """Describe a file's grouped constants, with their values, and the fields of its exported structs."""
    blocks = [("", body) for body in GO_GROUP.findall(source)]
    blocks += [(f"{name} ", body) for name, body in GO_STRUCT.findall(source)]
    for owner, body in blocks:
        for names, value in GO_MEMBER.findall(body):
            yield from (
                (f"go {owner}{name}", value or True) for name in names.split(", ") if name[0].isupper()
            )


def typescript_facts(source: str, exported: Iterable[str]) -> Facts:
    """Describe the public members of the exported classes and interfaces, including inherited members."""
    types = {name: (bases, body) for name, bases, body in TYPESCRIPT_TYPE.findall(source)}

    def members(name: str) -> Iterator[str]:
        bases, body = types.get(name, ("", ""))
        yield from TYPESCRIPT_MEMBER.findall(TYPESCRIPT_INTERNAL.sub("", body))
        for base in re.findall(r"(?:^|, )(\w+)", bases):
            yield from members(base)

    for name in exported:
        yield from ((f"typescript {name}.{member}", True) for member in members(name))


def client_sources() -> tuple[str, str]:
    """Return the source code of the Go client and of the TypeScript client."""
    go, typescript = (
        "".join(file.read_text("utf-8") for file in sorted(ROOT.glob(files)) if "_test." not in file.name)
        for files in ("clients/go/*.go", "clients/typescript/src/*.ts")
    )
    return go, typescript


def client_facts(listed: Iterable[str]) -> Facts:
    go, source = client_sources()
    yield from go_facts(go)
    yield from typescript_facts(source, [key.split()[1] for key in listed if key.startswith("typescript ")])


def chaos_facts() -> Facts:
    """Describe the `raftcoord_chaos` fixture and its table, without their internal constructors."""
    if module := optional_module("raftcoord.testing.chaos.run"):
        for name in CHAOS_METHODS:
            if method := getattr(module.Chaos, name, None):
                yield from python_facts(f"raftcoord_chaos.{name}", method)
        for name in TABLE_METHODS:
            if hasattr(module.Table, name):
                yield f"raftcoord_chaos.table.{name}", True


def surface() -> dict[str, Any]:
    facts = dict([*command_facts("command raftcoord", cli), *setting_facts(), *file_facts(), *chaos_facts()])
    facts |= dict(client_facts(facts))
    for path, names in MODULES.items():
        if module := optional_module(path):
            for name in names or getattr(module, "__all__", ()):
                facts.update(python_facts(f"{path}.{name}", getattr(module, name)))
    if errors := optional_module("raftcoord.http_api.errors"):
        facts |= {f"http error {code}": status for code, (status, _) in errors.ERROR_CODES.items()}
    return dict(sorted(facts.items()))


def openapi() -> dict[str, Any]:
    """Return the OpenAPI document, which is empty for a release without the HTTP API."""
    module = optional_module("raftcoord.http_api.openapi")
    return json.loads(module.document_text()) if module else {}
