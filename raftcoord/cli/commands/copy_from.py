"""`raftcoord copy-from`: restores part of a backup into the running cluster, or exports it."""

import asyncio
import json
import shlex
import sys
from collections.abc import Collection, Iterator
from itertools import islice
from typing import Final

import click

from raftcoord.backup.contents import BackupContents, Selection, split_key
from raftcoord.backup.restore import format_utc_time
from raftcoord.cli.backup_copy import FULL, Copier, NonEmpty, Report
from raftcoord.cli.backup_export import EXPORTERS
from raftcoord.cli.exits import CommandError
from raftcoord.cli.options import ObjectName, address_option, connected_client, given_commands, root_option
from raftcoord.cli.output import echo, echo_best_effort, printed_name
from raftcoord.client.addresses import namespace_from_environment
from raftcoord.console.texts import count_text
from raftcoord.objects.client.names import KINDS, checked_prefix
from raftcoord.protocol.errors import RaftcoordError
from raftcoord.runtime.clock import wall_clock_ms
from raftcoord.runtime.tasks import start_background

PROGRESS_EVERY_S: Final = 2.0
_NAMES_SHOWN_MAX: Final = 10


@click.command(
    "copy-from",
    short_help="Restore or export part of a backup.",
    epilog="""\b
Examples:
  raftcoord copy-from store.backup --prefix billing/ --non-empty skip --dry-run
  raftcoord copy-from store.backup --namespace billing --non-empty skip
  raftcoord copy-from store.backup --jsonl > store.jsonl""",
)
@click.argument("file", type=click.Path(exists=True, dir_okay=False))
@click.argument("name", type=ObjectName(), default="")
@click.option("--prefix", default="", help="Copy the objects with this name prefix, such as billing/.")
@click.option("--namespace", help="Copy this namespace, or select the NAME or --prefix within it.")
@click.option(
    "--kind", type=click.Choice([KINDS[tag] for tag in EXPORTERS]), help="Copy only objects of this kind."
)
@click.option(
    "--non-empty",
    type=click.Choice(["skip", "append"]),
    help="What to do with a queue that has items or claims.  [default: skip it if it has existed since the "
    "backup and has waiting items; otherwise append, and warn]",
)
@click.option("--dry-run", is_flag=True, help="Report what would be copied, and change nothing.")
@click.option("--jsonl", is_flag=True, help="Print JSON Lines instead, topics included. Needs no cluster.")
@click.option(
    "--attempt",
    type=click.IntRange(1, 1_000_000),
    metavar="NUMBER",
    default=1,
    show_default=True,
    help="Use a higher number to copy queue items that an earlier attempt has already copied.",
)
@click.option("--verbose", is_flag=True, help="List every object that is left out, not only the first ten.")
@address_option
def copy_from(
    file: str,
    name: str,
    prefix: str,
    namespace: str | None,
    kind: str | None,
    non_empty: NonEmpty,
    dry_run: bool,
    jsonl: bool,
    attempt: int,
    verbose: bool,
) -> None:
    """Copy variables and queues from a backup into the running cluster.

    Use this after a wrong `raftcoord rm`. Variables and queue options that are set in the cluster keep their
    values. Items are appended to their queues, so jobs that finished after the backup run again.

    If the command is interrupted, run it again: it records its progress in one checkpoint variable per queue
    for 30 days, and copies no item twice. Exits with 1 if no variable or queue matches, or a queue is full.
    """
    selection = Selection(
        namespace or root_option("namespace") or namespace_from_environment(), checked_prefix(prefix), name
    )
    if (name and prefix) or not (jsonl or any(selection)):
        raise click.UsageError("pass either a NAME or a --prefix, or select a whole --namespace")
    if jsonl and dry_run:
        raise click.UsageError("--dry-run and --jsonl are mutually exclusive")
    if sys.stderr.isatty():
        echo_best_effort(f"reading {file}", sys.stderr)
    contents = BackupContents(file)
    selected = {tag: keys for tag, keys in contents.select(selection).items() if kind in (None, KINDS[tag])}
    if not selected:
        raise CommandError(f"{file} has no matching objects{_namespace_hint(contents, selection)}")
    if jsonl:
        for line in _report_lines(_export(contents, selected), "exported", contents, verbose=verbose):
            echo_best_effort(line, sys.stderr)
        return
    _check_copyable(selected)
    with connected_client() as client:
        copier = Copier(
            contents, client.aio, wall_clock_ms, attempt=attempt, non_empty=non_empty, is_dry_run=dry_run
        )
        try:
            client.run(_copy_with_progress(copier, contents, selected))
        except (RaftcoordError, KeyboardInterrupt) as error:
            error.add_note("Run the same command again to continue; it copies no item twice.")
            raise
        finally:  # a rerun cannot tell which queues were in use
            _warn(copier.report, is_dry_run=dry_run, verbose=verbose)
    verb = "would copy" if dry_run else "copied"
    for line in _report_lines(copier.report, verb, contents, verbose=verbose):
        echo(line)
    if any(reason == FULL for _, reason in copier.report.left_out):
        raise CommandError("a queue is full; drain it or raise its maxsize, then run the same command again")


def _check_copyable(selected: dict[str, list[bytes]]) -> None:
    if not selected.keys() & {"variables", "queues"}:
        found = ", ".join(count_text(len(keys), KINDS[tag]) for tag, keys in selected.items())
        raise CommandError(
            f"only variables and queues can be copied, but the selection has just {found}; export topics "
            "with --jsonl, or restore the whole backup with `raftcoord restore`"
        )


def _warn(report: Report, *, is_dry_run: bool, verbose: bool) -> None:
    def show(text: str, keys: list[bytes]) -> None:
        echo_best_effort("\n".join([f"warning: {text}", *_name_lines(keys, verbose=verbose)]), sys.stderr)

    append, pause = ("would append", "would pause") if is_dry_run else ("appended", "paused")
    if report.mixed:
        show(
            f"{append} to {count_text(len(report.mixed), 'queue')} with items or claims, so finished and "
            "running jobs can run again; choose with --non-empty skip or --non-empty append",
            report.mixed,
        )
    if report.paused:
        commands = given_commands().in_namespace(split_key(report.paused[0])[0])
        show(
            f"{pause} {count_text(len(report.paused), 'queue')}, as in the backup; resume with "
            f"`{commands('queue', 'resume', 'NAME')}`",
            report.paused,
        )


def _namespace_hint(contents: BackupContents, selection: Selection) -> str:
    first = (selection.prefix or selection.name).partition("/")[0]
    if selection.namespace is None and first and contents.select(Selection(first)):
        return f"; {first} is a namespace, so select it with --namespace {shlex.quote(first)}"
    return "; summarize its contents with `raftcoord backup inspect`"


async def _copy_with_progress(
    copier: Copier, contents: BackupContents, selected: dict[str, list[bytes]]
) -> None:
    total = sum(map(len, selected.values()))
    total += sum(contents.queue(key).length for key in selected.get("queues", ()))

    async def show() -> None:
        while True:
            await asyncio.sleep(PROGRESS_EVERY_S)
            done = min(copier.report.handled, total)
            line = f"{done:,} of {total:,} objects and items ({100 * done // total} %)"
            await asyncio.to_thread(
                echo_best_effort, line, sys.stderr
            )  # a full pipe must not stop keepalives

    progress = start_background(show())
    try:
        await copier.copy(selected)
    finally:
        progress.cancel()


def _export(contents: BackupContents, selected: dict[str, list[bytes]]) -> Report:
    report = Report()
    for tag, keys in selected.items():
        for key in keys:
            if tag not in EXPORTERS:
                report.add(KINDS[tag], key, "only variables, queues and topics are exported")
                continue
            for record in EXPORTERS[tag](contents, key):
                echo(json.dumps(record))
                report.add(record["kind"], key)
    sys.stdout.flush()  # a full disk must fail the command before it reports success
    return report


def _report_lines(report: Report, verb: str, contents: BackupContents, *, verbose: bool) -> Iterator[str]:
    copied = ", ".join(count_text(count, noun) for noun, count in sorted(report.copied.items())) or "nothing"
    yield f"{verb} {copied} from the backup of {format_utc_time(contents.info.taken_at_ms)}"
    for (noun, reason), counts in sorted(report.left_out.items()):
        yield f"left out {count_text(counts.total(), noun)}: {reason}"
        yield from _name_lines(counts, verbose=verbose)


def _name_lines(keys: Collection[bytes], *, verbose: bool) -> Iterator[str]:
    for key in islice(keys, None if verbose else _NAMES_SHOWN_MAX):
        yield f"  {printed_name(split_key(key)[1])}"
    if not verbose and len(keys) > _NAMES_SHOWN_MAX:
        yield f"  and {len(keys) - _NAMES_SHOWN_MAX:,} more; list them with --verbose"
