"""Selects and labels the busiest tokens and clients and the largest prefixes, for `top` and the web UI."""

from collections.abc import Callable, Iterable
from typing import Any, Final

import msgspec

from raftcoord.admin.admin import Admin
from raftcoord.console.texts import name_text, size_text
from raftcoord.protocol.quota import PrefixUsage
from raftcoord.protocol.sanitize import escape_controls
from raftcoord.protocol.usage import NO_TOKEN_LABEL, Usage, UsageReport

ROWS_MAX: Final = 10  # per table
BUSY_SHARE_MIN: Final = 0.001  # hides idle clients, such as the dashboard itself
PREFIX_COLUMNS: Final = ("prefix", "used", "quota", "use", "state")
_PREFIXES_TIMEOUT_S: Final = 1.0  # a silent replica must not delay a diagnosis for long
_NO_PREFIX_LABEL: Final = "(no prefix)"
_STATE_TEXTS: Final = {
    "full": "full: refuses new data",
    "overfull": "overfull: refuses new data, locks and waits",
}


def fetch_full_prefixes(admin: Admin) -> list[str]:
    """Return the prefixes that are over their quota, as far as the caller's token may see them."""
    report = admin._usage(_PREFIXES_TIMEOUT_S)
    return [row.prefix for row in report.prefixes if row.state != "ok"] if report else []


def notable_usage(report: UsageReport) -> UsageReport:
    """Return the rows worth showing. Prefixes that are near or over their quota come before larger ones."""
    prefixes = sorted(report.prefixes, key=lambda row: (row.state == "ok", not row.is_near_quota))
    return UsageReport(_busiest(report.tokens), _busiest(report.clients), tuple(prefixes[:ROWS_MAX]))


def _busiest(rows: Iterable[Usage]) -> tuple[Usage, ...]:
    return tuple(row for row in rows if row.busy_share >= BUSY_SHARE_MIN)[:ROWS_MAX]


def usage_json(report: UsageReport) -> dict[str, list[dict[str, Any]]]:
    """Return a report as JSON-compatible values."""
    return {
        "tokens": msgspec.to_builtins(list(report.tokens)),
        "clients": msgspec.to_builtins(list(report.clients)),
        "prefixes": [row._asdict() for row in report.prefixes],
    }


def usage_tables(report: UsageReport) -> dict[str, list[dict[str, Any]]]:
    """Return the notable rows for the web UI, with names that are safe to display."""
    report = notable_usage(report)
    tables = usage_json(report)
    for row in (*tables["tokens"], *tables["clients"]):
        row.update(token=token_text(row["token"]), client=escape_controls(row["client"]))
    for row, prefix in zip(tables["prefixes"], report.prefixes, strict=True):
        row.update(prefix=_prefix_text(prefix), is_near_quota=prefix.is_near_quota)
    return tables


def token_text(token: str) -> str:
    """Format a token's name."""
    return escape_controls(token) or NO_TOKEN_LABEL


def load_cells(row: Usage) -> tuple[str, str]:
    """Format the busy time, as a percentage of one core, and the request rate with its denied part."""
    denied = f" ({row.denied_per_s:,.0f} denied)" if round(row.denied_per_s) else ""
    return f"{100 * row.busy_share:.1f} %", f"{row.requests_per_s:,.0f}{denied}"


def prefix_cells(row: PrefixUsage, format_name: Callable[[Any], str] = name_text) -> tuple[str, ...]:
    """Format a prefix for a table with `PREFIX_COLUMNS`."""
    usage = _prefix_text(row, format_name), size_text(row.used_bytes)
    if row.quota_bytes is None:
        return *usage, "none"
    percent = f"{100 * row.used_bytes // row.quota_bytes:,} %"
    return *usage, size_text(row.quota_bytes), percent, _STATE_TEXTS.get(row.state, row.state)


def _prefix_text(row: PrefixUsage, format_name: Callable[[Any], str] = name_text) -> str:
    return format_name(escape_controls(row.prefix)) if row.prefix else _NO_PREFIX_LABEL
