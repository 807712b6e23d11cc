"""Describes the types in the Go and TypeScript clients of any release. `public_surface.py` has their names.

The patterns rely on the layout that gofmt and Prettier produce. Parameter names are left out.
"""

import re
from collections.abc import Iterable
from typing import Any, Final

from tests.compatibility.public_surface import (
    GO_STRUCT,
    TYPESCRIPT_INTERNAL,
    TYPESCRIPT_TYPE,
    Facts,
    client_sources,
    file_facts,
)

GO_FUNCTION: Final = re.compile(r"^func (?:\(\w+ (\*?)([A-Z]\w*)\S*\) )?([A-Z]\w*)(\[.*?\])?\(", re.MULTILINE)
GO_FIELD: Final = re.compile(r"^\t([A-Z]\w*(?:, \w+)*) +([^`/\n]+)", re.MULTILINE)
GO_BASIC_TYPE: Final = re.compile(r"^type ([A-Z]\w*) ([\w\[\]]+)$", re.MULTILINE)
TYPESCRIPT_ALIAS: Final = re.compile(r"^export type (\w+) =(.*?);$", re.MULTILINE | re.DOTALL)
TYPESCRIPT_DECLARATION: Final = re.compile(
    r"^(?:  (?:(?:override|static|readonly|async|get) )*|    (?:public readonly|public|readonly) )"
    r"\*?(\w+|\[[\w.]+\])(?:<.*?>)?(\??:|\()",
    re.MULTILINE,
)
COMMENT: Final = re.compile(r"/\*(?s:.*?)\*/| // .*")


def split(text: str, separators: str) -> tuple[list[str], str]:
    """Split outside brackets, up to the first unmatched bracket. Return the parts and the text after it."""
    parts, depth, start, end = [], 0, 0, len(text)
    for token in re.finditer(r"=>|<-|\W", text):
        depth += (token[0] in "([{<") - (token[0] in ")]}>")
        if depth < 0:
            end = token.start()
            break
        if depth == 0 and token[0] in separators:
            parts.append(text[start : token.start()])
            start = token.end()
    return [" ".join(part.split()) for part in [*parts, text[start:end]] if part.strip()], text[end + 1 :]


def go_types(declarations: list[str]) -> str:
    """Return the types of parameters or results. In `a, b int`, both have the last type."""
    if any(re.match(r"(?!chan )\w+ ", each) for each in declarations):
        kind = ""
        declarations = [kind := each.partition(" ")[2] or kind for each in reversed(declarations)][::-1]
    return ", ".join(declarations)


def go_signatures(source: str) -> Facts:
    for match in GO_FUNCTION.finditer(source):
        pointer, receiver, name, generics = match.groups("")
        parameters, rest = split(source[match.end() :], ",")
        results = rest.partition(" {")[0].strip()
        results = go_types(split(results[1:], ",")[0]) if results.startswith("(") else results
        key = f"go {pointer}{receiver}.{name}" if receiver else f"go {name}"
        yield key, f"{generics}({go_types(parameters)}) {results}".strip()
    for owner, body in GO_STRUCT.findall(source):
        for names, kind in GO_FIELD.findall(body):
            yield from ((f"go {owner}.{name}", kind.strip()) for name in names.split(", "))
    yield from ((f"go {name}", kind) for name, kind in GO_BASIC_TYPE.findall(source))


def input_facts(key: str, kind: str) -> Facts:
    """Describe a type that may gain alternatives and optional fields."""
    required = []
    for part in split(kind, "|&")[0]:
        fields = split(part[1:], ";")[0] if part.startswith("{") else []
        required += [field.partition(":")[0] for field in fields if "?:" not in field]
        yield from ((f"{key} has {each}", True) for each in fields or [part])
    yield f"{key} requires", " ".join(required)


def method_facts(key: str, text: str) -> Facts:
    """Describe a method, from the text after its opening parenthesis."""
    parameters, rest = split(text, ",")
    required = []
    for position, parameter in enumerate(parameters, 1):
        declaration, *default = split(parameter, "=")[0]
        name, *kind = split(declaration, ":")[0]
        if not (default or name.endswith("?") or name.startswith("...")):
            required.append(str(position))
        yield from input_facts(f"{key}({position})", ": ".join(kind))
        yield from ((f"{key}({position}) default", each) for each in default)
    yield f"{key}() requires", " ".join(required)
    yield f"{key}() returns", re.sub(r"^: | \{\}?$|;$", "", rest.partition("\n")[0])


def typescript_signatures(source: str, exported: Iterable[str]) -> Facts:
    source = COMMENT.sub("", TYPESCRIPT_INTERNAL.sub("*/", source))
    types = {name: (bases, body) for name, bases, body in TYPESCRIPT_TYPE.findall(source)}
    aliases = dict(TYPESCRIPT_ALIAS.findall(source))

    def members(key: str, name: str) -> Facts:
        bases, body = types.get(name, ("", ""))
        for base in re.findall(r"(?:^|, )(\w+)", bases):
            yield from members(key, base)
        for match in TYPESCRIPT_DECLARATION.finditer(body):
            member, rest = f"{key}.{match[1]}", body[match.end() :]
            if match[2] != "(":
                yield member, "optional " * (match[2] == "?:") + split(rest, ";,=")[0][0]
            elif match[1] != "constructor" or name == "Client":  # the client constructs the other classes
                yield from method_facts(member, rest)

    for name in exported:
        key = f"typescript {name}"
        facts = dict(input_facts(key, aliases[name]) if name in aliases else members(key, name))
        yield from facts.items()
        if name.endswith("Options"):
            required = [each for each, kind in facts.items() if not str(kind).startswith("optional ")]
            yield f"{key} requires", " ".join(each.rpartition(".")[2] for each in required)


def signatures() -> dict[str, Any]:
    go, typescript = client_sources()
    exported = [key.split()[1] for key, _ in file_facts() if key.startswith("typescript ")]
    return dict(
        sorted({**dict(go_signatures(go)), **dict(typescript_signatures(typescript, exported))}.items())
    )
