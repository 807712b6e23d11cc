"""Updates the generated parts of the manual, and of the pages beside the code.

A page marks each part with two comments, which name the generator and its optional argument:

    <!-- `make generate` writes this: settings limits -->
    <!-- until here -->

Invariants:
  1. A part is plain Markdown, readable both in the repository and on the site.
  2. A part depends only on the code, not on the machine, the Python version or the import order.
  3. Each item has its own line, in a stable order, which keeps merge conflicts rare.
"""

import argparse
import importlib
import json
import re
import sys
from collections.abc import Callable, Iterable, Iterator
from inspect import cleandoc
from pathlib import Path
from typing import Any, get_args

import click
import msgspec
import yaml
from class_reference import asyncio_classes, classes

import raftcoord
from raftcoord import RaftcoordError
from raftcoord.cli.app import cli
from raftcoord.client.callbacks import signature_of
from raftcoord.http_api.errors import ERROR_CODES
from raftcoord.http_api.metrics import HttpMetrics
from raftcoord.http_api.openapi import document_text
from raftcoord.http_api.routes import ROUTES
from raftcoord.machine import Machine
from raftcoord.objects.kinds import KINDS
from raftcoord.protocol.operation import Operation, kind_of
from raftcoord.protocol.requests import tag_of
from raftcoord.protocol.sessions import InSession
from raftcoord.runtime import Runtime
from raftcoord.server.config.settings import Limits, ServerConfig, validate_config
from raftcoord.server.ops.prometheus import _ENGINE_COUNTERS as ENGINE_COUNTERS
from raftcoord.server.ops.prometheus import ReplicaCollector
from raftcoord.server.replica import ReplicaServer
from simulator.checks.invariants import INVARIANTS

ROOT = Path(__file__).resolve().parents[1]
DOCS = ROOT / "docs"
PART = re.compile(
    r"(?P<begin><!-- `make generate` writes this: (?P<name>\w+)(?: (?P<about>\S+))? -->\n)"
    r".*?(?P<end><!-- until here -->)",
    re.DOTALL,
)
GROUPS = (raftcoord.NotApplied, raftcoord.Indeterminate, raftcoord.Rejected)
MIB = 1024 * 1024
LINKED_WORDS_MIN = 14  # shorter descriptions of shared options are repeated, which saves the reader a jump
# Handler parameters that are not among a request's arguments.
CONTROL_CONTEXT = ("connection", "request_id")
ADMIN_CONTEXT = ("requester",)


def error_classes() -> Iterator[tuple[type[RaftcoordError], dict[str, type[RaftcoordError]]]]:
    """Yield each error group's base class and its subclasses, by public name."""
    public = {name: getattr(raftcoord, name) for name in raftcoord.__all__}
    errors = {
        name: value
        for name, value in public.items()
        if isinstance(value, type) and issubclass(value, RaftcoordError)
    }
    for group in (*GROUPS, RaftcoordError):  # the last group takes the remaining errors
        members = {name: errors.pop(name) for name in list(errors) if issubclass(errors[name], group)}
        yield group, {name: error for name, error in members.items() if error is not group}


def cause_and_cure(error: type[RaftcoordError]) -> tuple[str, str, str]:
    """Split an error's docstring into meaning, cause and cure. Raises ValueError if one is missing."""
    parts = re.fullmatch(r"(.+?)\n\nCause: (.+?)\n\nCure: (.+)", cleandoc(error.__doc__ or ""), re.DOTALL)
    if parts is None:
        raise ValueError(f"the docstring of {error.__qualname__} needs paragraphs `Cause: …` and `Cure: …`")
    meaning, cause, cure = parts.groups()
    return meaning, cause, cure


def errors() -> str:
    """Return the error reference, generated from the exceptions' docstrings."""
    lines = []
    for group, members in error_classes():
        if group is RaftcoordError:
            lines += ["## Other errors", "These errors derive directly from `RaftcoordError`."]
        else:
            lines += [f"## {group.__name__}", cleandoc(group.__doc__ or "")]
        for name, error in members.items():
            meaning, cause, cure = cause_and_cure(error)
            cure = cure.partition("\n\nAttributes:")[0]
            others = [f"`{base.__name__}`" for base in error.__mro__ if _is_specific(base)]
            also = f" It also derives from {' and '.join(others)}." if others else ""
            advice = f"- **Cause:** {cause}\n- **What to do:** {cure}".replace("\n", "\n  ")
            lines += [f"### {name}", f"{meaning}{also}", advice.replace("\n  - ", "\n- ")]
    return "\n\n".join(lines)


def _is_specific(base: type) -> bool:
    """Whether `base` is a standard exception that is specific enough to be worth mentioning."""
    general = (Exception, BaseException, object, OSError)
    return base not in general and base.__module__ in ("builtins", "threading")


def settings(table: str = "") -> str:
    """Return the table of server settings: the top-level ones, or those in the TOML table `table`."""
    rows = ["| Setting | Default | Description |", "|---|---|---|"]
    kinds: dict[str, type[msgspec.Struct]] = {"": ServerConfig, "limits": Limits}
    for field in msgspec.structs.fields(kinds[table]):
        if field.type is Limits:
            continue
        notes = [note for note in get_args(field.type)[1:] if isinstance(note, msgspec.Meta)]
        meaning = next(note.description for note in notes if note.description)
        rows.append(f"| `{field.name}` | {_default(field)} | {meaning}{_range(field.name, notes)} |")
    return "\n".join(rows)


def _default(field: msgspec.structs.FieldInfo) -> str:
    if field.required:
        return "required"
    default = field.default
    if isinstance(default, bool) or not isinstance(default, int | float):
        return f"`{str(default).lower()}`" if default not in ("", msgspec.NODEFAULT) else "none"
    return _number(field.name, default)


def _number(name: str, value: float) -> str:
    if "bytes" in name and value:
        return f"{value // MIB} MiB" if value >= MIB else f"{value // 1024} KiB"
    return f"{value:,}"


def _range(name: str, notes: list[msgspec.Meta]) -> str:
    least = next((note.ge for note in notes if note.ge), 0)
    most = next((note.le for note in notes if note.le), None)
    if most is not None:
        return f" ({_number(name, least)} to {_number(name, most)})"
    return f" (at least {_number(name, least)})" if least else ""


def commands() -> str:
    """Return the `--help` output of every command except `serve`, whose options `settings` covers.

    The common options are described once. So are the options and exit codes that several commands share: a
    later command links to the first.
    """
    contexts = list(command_contexts(root_context()))
    address, config = common = common_options()
    offline = [each for each in contexts if address not in _options(each)]
    operator = [each for each in contexts if config in _options(each)]
    scopes = [f"All except {_names(offline)}", _names(operator)]
    rows = [
        f"| `{name}` | {meaning.replace('--address', '`--address`')} | {scope} |"
        for (name, meaning), scope in zip(common, scopes, strict=True)
    ]
    parts = ["## Common options", "\n".join(["| Option | Description | Commands |", "|---|---|---|", *rows])]
    described: dict[object, str] = {}
    for context in contexts:
        parts += [f"## {_title(context)}", *_help(context, common, described)]
    return "\n\n".join(parts)


def _title(context: click.Context) -> str:
    return context.command.get_usage(context).removeprefix("Usage: ").partition(" [")[0]


def _names(contexts: list[click.Context]) -> str:
    return ", ".join(f"`{_title(context).removeprefix('raftcoord ')}`" for context in contexts)


def root_context() -> click.Context:
    """Return a context as a real run has it. Click caches a command's help option from its first context."""
    return click.Context(cli, info_name="raftcoord", terminal_width=100, **cli.context_settings)


def command_contexts(context: click.Context) -> Iterator[click.Context]:
    """Yield the context of every command at or below `context`, except `serve`."""
    if isinstance(context.command, click.Group):
        for name in context.command.list_commands(context):
            yield from command_contexts(click.Context(context.command.commands[name], context, name))
    elif context.command_path != "raftcoord serve":
        yield context


def common_options() -> list[tuple[str, str]]:
    """Return the help records of `--address` and `--config`, as `raftcoord status` declares them."""
    status = cli.commands["status"]
    records = {record[0].split()[0]: record for record in _options(click.Context(status))}
    return [records["--address"], records["--config"]]


def _options(context: click.Context) -> list[tuple[str, str]]:
    options = [each for each in context.command.params if isinstance(each, click.Option)]
    return [record for option in options if (record := option.get_help_record(context))]


def _help(context: click.Context, common: list[tuple[str, str]], described: dict[object, str]) -> list[str]:
    """Return a command's `--help` output, and links to what earlier commands have `described`.

    `described` maps options and lists of exit codes to their first command, and is updated.
    """
    command, formatter, title = context.command, context.make_formatter(), _title(context)
    options = [record for record in _options(context) if record not in common]
    shared: dict[str, list[tuple[str, str]]] = {}
    for record in options:
        shared.setdefault(described.setdefault(record, title), []).append(record)
    links = {
        first: [f"`{re.sub(r' [A-Z].*', '', name)}`" for name, _ in records]
        for first, records in shared.items()
        if first != title and sum(len(meaning.split()) for _, meaning in records) >= LINKED_WORDS_MIN
    }
    if command.collect_usage_pieces(context) != ["[OPTIONS]"]:  # otherwise the heading says it all
        command.format_usage(context, formatter)
    command.format_help_text(context, formatter)
    if own := [record for record in options if described[record] not in links]:
        with formatter.section("Options"):
            formatter.write_dl(own)
    command.format_epilog(context, formatter)
    text, heading, codes = formatter.getvalue().rstrip("\n").partition("\n\n  Exit codes:\n")
    if codes and described.setdefault(codes, title) != title:
        links.setdefault(described[codes], []).append("the exit codes")
    else:
        text += heading + codes
    # An example without options, and with at most one argument, only repeats the usage line.
    text = re.sub(rf"\n\n  Example:\n    {title}(?: \w\S*)?\Z", "", text)
    text = re.sub(rf"(?<=\n  Examples:\n)    {title}(?: \w\S*)?\n", "", text)
    return [
        f"```text\n{text}\n```",
        *(f"As for [`{first}`](#{first.replace(' ', '-')}): {', '.join(links[first])}." for first in links),
    ]


def operations() -> str:
    """Return the protocol reference for state machine operations, grouped by object kind."""
    groups: dict[str, list[type[Operation[Any]]]] = {}
    for operation in sorted(Machine(KINDS).requests | {InSession}, key=tag_of):
        groups.setdefault(operation.__module__, []).append(operation)
    lines = []
    for module, members in groups.items():
        _, _, rules = cleandoc(importlib.import_module(module).__doc__ or "").partition("\n\n")
        name = kind_of(members[0]) if ".objects." in module else module.rpartition(".")[2]
        lines += [
            f"## Operations: {name}",
            rules,
            "\n".join(["| Operation | Description |", "|---|---|", *map(_row, members)]),
        ]
    return "\n\n".join(filter(None, lines))


def _row(operation: type[Operation[Any]]) -> str:
    fields = [
        field.name if field.required else f"{field.name}={json.dumps(field.default)}"
        for field in msgspec.structs.fields(operation)
    ]
    meaning = " ".join(cleandoc(operation.__doc__ or "").split())
    return f"| `{tag_of(operation)} {operation.__name__}({', '.join(fields)})` | {meaning} |"


def promises() -> str:
    """Return the table of invariants that the simulation checks."""
    rows = [f"| {name} | {meaning} |" for name, meaning in INVARIANTS.items()]
    return "\n".join(["| Invariant | Description |", "|---|---|", *rows])


def alerts() -> str:
    """Return the table of alerts in `cluster/alerts.yml`."""
    (group,) = yaml.safe_load((ROOT / "cluster" / "alerts.yml").read_text("utf-8"))["groups"]
    rows = ["| Alert | Meaning |", "|---|---|"]
    for rule in group["rules"]:
        summary = re.sub(r"(queue|gateway|task|leader) \{\{ \S+ }}", r"\1", rule["annotations"]["summary"])
        summary = re.sub(r"\{\{ \$labels\.\w+ }}", "a replica", summary)
        rows.append(f"| `{rule['alert']}` | {summary[0].upper()}{summary[1:]} |")
    return "\n".join(rows)


def _replica() -> ReplicaServer:
    """Build an unstarted replica, which opens no files or ports, to inspect its requests and metrics."""
    values = {"name": "r1", "data_dir": "unused", "ops_listen": "", "peers": {"r1": "127.0.0.1:7401"}}
    return ReplicaServer(validate_config(msgspec.convert(values, ServerConfig)), Runtime())


def requests() -> str:
    """Return the table of control and admin requests, which are not state machine operations."""
    control = _replica().frontend._control
    rows = ["| Request | Description |", "|---|---|"]
    functions: dict[str, Callable[..., Any]] = {name: row[0] for name, row in control._requests.items()}
    for name, function in {**functions, **control._admin.requests}.items():
        described = control._reads[name][1] if name in control._reads else function
        meaning, _, _ = cleandoc(described.__doc__ or "").partition("\n\nRaises:")
        context = ADMIN_CONTEXT if name in control._admin.requests else CONTROL_CONTEXT
        given = [name for name in signature_of(function).parameters if name not in context]
        rows.append(f"| `{name}({', '.join(given)})` | {' '.join(meaning.split())} |")
    return "\n".join(rows)


def metrics() -> str:
    """Return the table of all metrics, including those that a replica exports only conditionally."""
    seen = _replica().observe()
    engine = msgspec.structs.replace(
        seen.engine, disk_checked_ago_s=0.0, counters=dict.fromkeys(ENGINE_COUNTERS, 0.0)
    )
    seen = msgspec.structs.replace(seen, engine=engine)
    return _metrics_table(ReplicaCollector(lambda: seen, str(DOCS)).collect())


def http_metrics() -> str:
    """Return the table of the HTTP gateway's metrics."""
    return _metrics_table(HttpMetrics(lambda name: 0).collect())


def http_routes() -> str:
    """Return the table of the HTTP API's routes."""
    rows = ["| `/v1/…` | Purpose | Request (required in bold) | Response |", "|---|---|---|---|"]
    for route in ROUTES:
        summary = cleandoc(route.__doc__ or "").partition("\n")[0].removesuffix(".")
        fields = sorted(
            msgspec.structs.fields(route), key=lambda field: (not field.required, field.name != "name")
        )
        request = ", ".join(f"**`{each.name}`**" if each.required else f"`{each.name}`" for each in fields)
        response = ", ".join(f"`{name}`" for name in route.returns.__struct_fields__)
        rows.append(f"| `{route.path}` | {summary} | {request} | {response} |")
    return "\n".join(rows)


def http_errors() -> str:
    """Return the table of the HTTP API's error codes."""
    rows = [f"| {status} | `{code}` | {meaning} |" for code, (status, meaning) in ERROR_CODES.items()]
    return "\n".join(["| Status | `error` | Meaning |", "|---|---|---|", *rows])


def excerpt(source: str) -> str:
    """Return the TypeScript example `source`, from its first import."""
    text = (ROOT / "examples" / source).read_text("utf-8")
    return "```typescript\n" + text[text.index("\nimport ") + 1 :] + "```"


def _metrics_table(families: Iterable[Any]) -> str:
    rows = []
    for family in families:
        name = f"{family.name}_total" if family.type == "counter" else family.name
        labels = " and ".join(f"`{label}`" for label in vars(family)["_labelnames"])
        by = f" by {labels}" if labels else ""
        rows.append(f"| `{name}` | {family.documentation} *({family.type}{by})* |")
    return "\n".join(["| Metric | Description |", "|---|---|", *sorted(rows)])


PARTS: dict[str, Callable[..., str]] = {
    part.__name__: part
    for part in (
        alerts,
        asyncio_classes,
        classes,
        errors,
        excerpt,
        http_errors,
        http_metrics,
        http_routes,
        metrics,
        operations,
        promises,
        requests,
        settings,
    )
}


def written(page: str) -> str:
    """Return the text of a page with its generated parts up to date."""

    def part(found: re.Match[str]) -> str:
        about = [found["about"]] if found["about"] else []
        return f"{found['begin']}\n{PARTS[found['name']](*about)}\n\n{found['end']}"

    return PART.sub(part, page)


def pages_beside_code(root: Path = ROOT) -> list[Path]:
    """Return the contributors' pages that are kept with the code, outside the manual."""
    return sorted([*root.glob("raftcoord/**/*.md"), *root.glob("tests/*/*.md"), *root.glob("tools/*/*.md")])


def main(options: list[str], folder: Path = DOCS) -> None:
    parser = argparse.ArgumentParser(description="Update the generated parts of the manual.")
    parser.add_argument("--check", action="store_true", help="do not write; fail if a page is out of date")
    is_check = parser.parse_args(options).check
    manual = sorted([*folder.rglob("*.md"), *folder.glob("reference/openapi.json")])
    for path in [*manual, *pages_beside_code(folder.parent)]:
        text = path.read_text("utf-8")
        fresh = written(text) if path.suffix == ".md" else document_text()
        if fresh == text:
            continue
        name = path.relative_to(folder.parent)
        if is_check:
            sys.exit(f"{name} is out of date: run `make generate` and commit the result")
        path.write_text(fresh, "utf-8")
        print(f"wrote {name}")


if __name__ == "__main__":
    main(sys.argv[1:])
