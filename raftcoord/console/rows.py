"""Objects as rows: for tables, and as plain values for JSON."""

from __future__ import annotations

from collections.abc import Iterable
from typing import Any

from raftcoord import ClientInfo, ObjectInfo, QueueItem
from raftcoord.console.texts import duration_text, json_text, jsonable, name_text
from raftcoord.protocol.sanitize import escape_controls


def object_row(info: ObjectInfo, *, values: bool = False) -> dict[str, Any]:
    """Return an object as values of JSON; with `values`, also the value of a variable."""
    row: dict[str, Any] = {
        "name": jsonable(info.name),
        "kind": info.kind,
        "size_bytes": info.size_bytes,
        "holders": [client_row(holder) for holder in info.holders],
        "waiting": info.waiting,
        "waiters": [client_row(waiter) for waiter in info.waiters],
        "revision": info.revision,
    }
    if info.length is not None:
        row["length"] = info.length
    if info.dead_letters is not None:
        row["dead_letters"] = jsonable(info.dead_letters)
    for what in ("changed_ago_s", "waiting_for_s"):
        if (ago_s := getattr(info, what)) is not None:
            row[what] = ago_s
    if values and info.kind == "variable":
        row["value"] = jsonable(info.value)
    return row


def item_row(item: QueueItem) -> dict[str, Any]:
    """Return an item of a queue as values of JSON."""
    return {
        "value": jsonable(item.plain),
        "priority": item.priority,
        "headers": item.headers,
        "key": jsonable(item.key),
        "deliveries": item.deliveries,
        "due_in_s": item.due_in_s,
        "expires_in_s": item.expires_in_s,
    }


def item_notes(item: QueueItem) -> list[str]:
    """Return what is worth saying of an item besides its value."""
    notes = []
    if item.priority:
        notes.append(f"priority {item.priority}")
    if item.key is not None:
        notes.append(f"key {name_text(item.key)}")
    if item.headers:
        notes.append(f"headers {json_text(item.headers)}")
    if item.deliveries:
        notes.append(f"delivered {item.deliveries} time{'s' if item.deliveries > 1 else ''}")
    if item.due_in_s is not None:
        notes.append(f"due in {duration_text(item.due_in_s)}")
    if item.expires_in_s is not None:
        notes.append(f"expires in {duration_text(item.expires_in_s)}")
    return notes


def client_row(info: ClientInfo | None) -> dict[str, object] | None:
    """Return a client as values of JSON."""
    return None if info is None else {"session": info.session_id, "client": info.name}


def held_for_text(info: ObjectInfo) -> str:
    """Return for how long the newest holder has held an object; "" if that is not known."""
    return duration_text(info.changed_ago_s) if info.holders and info.changed_ago_s is not None else ""


def waits_text(info: ObjectInfo) -> str:
    """Return how many calls wait for an object, and for how long the first has waited."""
    if not info.waiting:
        return ""
    longest = "" if info.waiting_for_s is None else f" for {duration_text(info.waiting_for_s)}"
    return f"{info.waiting:,}{longest}"


def clients_text(clients: Iterable[ClientInfo]) -> str:
    """Return the names of clients as one text; the number of its session for one without a name."""
    return ", ".join(escape_controls(client.name) or str(client.session_id) for client in clients)
