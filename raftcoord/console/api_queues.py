"""The web UI's endpoints for queues. `api.py` has their routes."""

import asyncio
from collections.abc import Iterable, Mapping
from typing import Any, Final, Literal

import msgspec

from raftcoord import ClaimedItem, ClientInfo, DeliveryFailure, ObjectInfo, QueueItem, aio
from raftcoord.client.handle import checked_count
from raftcoord.console.api_objects import ApiObjects, client_rows, decode_key, encode_key, truncate
from raftcoord.console.groups import QueueGroups, blocked_text, read_groups, skip_id
from raftcoord.console.origins import locate, process_of
from raftcoord.console.queue_diagnosis import (
    Diagnosis,
    diagnose,
    is_stuck,
    lacks_consumers,
    repeated_failures,
)
from raftcoord.console.queue_scan import QUEUE_ROWS_MAX, QueueScanner
from raftcoord.console.rows import failure_origin, identity_notes, item_notes, worker_of
from raftcoord.console.tasks import find_task
from raftcoord.console.texts import json_lines, json_text, name_text
from raftcoord.console.viewer import Viewer
from raftcoord.objects.queue.handles.requeueing import Requeueing
from raftcoord.objects.queue.operations import Place as ItemPlace
from raftcoord.objects.queue.operations import QueueSummary
from raftcoord.objects.variable.handle import NOT_GIVEN
from raftcoord.protocol.errors import Conflict
from raftcoord.protocol.operation import SEQUENCE_MAX
from raftcoord.protocol.sanitize import escape_controls, escape_lines
from raftcoord.protocol.values import Name

ITEMS_MAX: Final = 20  # per page of queue items
ITEM_CHARS_MAX: Final = 4000  # longer items are truncated
SOURCES_MAX: Final = 20  # per dead-letter queue


class QueueApi:
    """Lists and operates queues with one user's credentials."""

    def __init__(self, viewer: Viewer) -> None:
        self._viewer, self._client = viewer, viewer.client
        self._objects, self._scanner = ApiObjects(viewer), QueueScanner(viewer)

    async def queues(self, contains: str) -> dict[str, Any]:
        """Return the queues whose name contains this text: the unhealthy queues, then the deepest."""
        scan = await self._scanner.scan(contains)
        listing, shown = scan.listing, await self._viewer.with_all_clients(scan.queues[:QUEUE_ROWS_MAX])
        summaries, grouped, lengths = scan.summaries, scan.grouped, await self._dead_letter_counts(shown)
        rows = await asyncio.gather(
            *(self._queue_row(each, summaries[each.name], lengths, grouped.get(each.name)) for each in shown)
        )
        dead = {info.dead_letters for info in listing.objects if info.dead_letters is not None}
        for info, row in zip(shown, rows, strict=True):
            row["is_dead_letter_queue"] = info.name in dead
        stalled = {name for name, summary in summaries.items() if summary.is_stalled}
        return {
            "rows": rows,
            "count": scan.matches,
            "stuck_count": len(stalled | {name for name, groups in grouped.items() if groups.blocked}),
            "unchecked": scan.unchecked,
            "is_whole": listing.next_cursor is None,
            "age_s": listing.age_s,
            "size_bytes": sum(row["read_bytes"] for row in rows),
        }

    async def details(self, info: ObjectInfo) -> dict[str, Any]:
        """Return the row for a queue's own page."""
        summary = await self._viewer.queue_summary(self._client.key_of(info.name))
        groups = await read_groups(self._viewer, info.name, summary)
        sources = await self._viewer.dead_letter_sources(info.name, summary)
        return await self._queue_row(info, summary, await self._dead_letter_counts([info]), groups) | {
            "is_dead_letter_queue": bool(sources),
            "sources": [*map(self._objects.row, sources[:SOURCES_MAX])],
            "source_count": len(sources),
        }

    async def items(self, key: str, place: str, only: Literal["", "delayed"] = "") -> dict[str, Any]:
        """Return a page of a queue's waiting items. `place` is the previous page's `rest` cursor."""
        after = msgspec.msgpack.decode(decode_key(place), type=ItemPlace) if place else None
        page, _ = await self._viewer.items(decode_key(key), after, ITEMS_MAX, delayed=bool(only))
        next_cursor = None if page.cursor is None else encode_key(msgspec.msgpack.encode(page.cursor))
        size_bytes = sum(len(json_text(item.plain)) for item in page.items)
        return {
            "rows": [_item_row(item) for item in page.items],
            "rest": next_cursor,
            "size_bytes": size_bytes,
        }

    async def claims(self, key: str, place: str) -> dict[str, Any]:
        """Return a page of a queue's claimed items, oldest claim first. `place` is as for `items`."""
        after = checked_count(int(place), SEQUENCE_MAX, "place") if place else 0
        claims, cursor = await self._viewer.claims(decode_key(key), after, ITEMS_MAX)
        workers = await locate(self._client, map(worker_of, claims))
        return {
            "rows": [_claim_row(claim, workers[worker_of(claim)]) for claim in claims],
            "rest": None if cursor is None else str(cursor),
            "size_bytes": sum(len(json_text(claim.item.plain)) for claim in claims),
        }

    async def requeue(self, key: str, limit: int) -> dict[str, Any]:
        """Requeue a single batch, so that the page can count what has moved before an error."""
        requeueing = Requeueing(self._queue(key), limit, timeout=0, group=NOT_GIVEN, force=False)
        try:
            await requeueing.step()
        except Conflict as error:
            words = "queue", "requeue"
            line = self._viewer.commands.for_object(
                self._client.namespace, words, self._objects.name(key), flags=["--force"]
            )
            raise Conflict(
                str(error).replace("pass force=True", f"run `{line}`" if line else "use Python's force=True")
            ) from None
        return {"moved": requeueing.moved}

    async def purge(self, key: str) -> dict[str, Any]:
        return {"removed": await self._queue(key).clear()}

    async def take_back(self, key: str, fence: str, delay: str) -> dict[str, Any]:
        """Revoke a claim. An empty `delay` uses the queue's retry delay."""
        return {"is_changed": await self._queue(key).take_back(int(fence), delay=delay.strip() or None)}

    async def skip(self, key: str, group: str, item: str, drop: bool) -> dict[str, Any]:
        return {"is_changed": await self._queue(key).skip(group, id=item, drop=drop)}

    async def cancel(self, key: str, item: str) -> dict[str, Any]:
        return {"is_changed": await self._queue(key).cancel(id=item)}

    async def reschedule(self, key: str, item: str, delay: str) -> dict[str, Any]:
        return {"is_changed": await self._queue(key).reschedule(delay, id=item)}

    async def pause(self, key: str) -> dict[str, Any]:
        return {"is_changed": await self._queue(key).pause()}

    async def resume(self, key: str) -> dict[str, Any]:
        return {"is_changed": await self._queue(key).resume()}

    async def _queue_row(
        self, info: ObjectInfo, summary: QueueSummary, lengths: Mapping[Name, int], groups: QueueGroups | None
    ) -> dict[str, Any]:
        """Return a queue's row with its item counts. `lengths` has the length of its dead-letter queue."""
        diagnosis = Diagnosis()
        if is_stuck(summary):  # a working queue costs no further read
            diagnosis = await diagnose(self._viewer, self._client.key_of(info.name), summary)
        row = {
            **self._objects.row(info),
            "ready": summary.ready,
            "delayed": summary.delayed,
            "in_flight": summary.claimed,
            "parked": summary.parked,
            "groups": _group_rows(groups) if groups else [],
            "blocked_count": groups.blocked_count if groups else 0,
            "has_unread_groups": bool(groups and groups.groups is None),
            "status": _status_row(summary, diagnosis),
            "read_bytes": diagnosis.listed * info.size_bytes // (info.length or 1),
            "may_write": await self._objects.may_write(info.name),
            "dead_letters": None,
        }
        if info.dead_letters is not None:
            row["dead_letters"] = {
                "key": self._objects.key(info.dead_letters),
                "name": name_text(info.dead_letters),
                "length": lengths.get(info.dead_letters),
                "may_write": await self._objects.may_write(info.dead_letters),
            }
        return row

    async def _dead_letter_counts(self, queues: Iterable[ObjectInfo]) -> dict[Name, int]:
        """Return the lengths of these queues' dead-letter queues, if the token may read them."""
        names = {info.dead_letters for info in queues if info.dead_letters is not None}
        lengths = {name: 0 for name in names if await self._viewer.may_read(self._client.key_of(name))}
        found = await self._viewer.get_by_names(lengths)
        return lengths | {info.name: info.length or 0 for info in found if info.kind == "queue"}

    def _queue(self, key: str) -> aio.Queue[Any]:
        return aio.Queue[Any](self._objects.name(key), client=self._client)


def _status_row(summary: QueueSummary, diagnosis: Diagnosis) -> dict[str, Any]:
    """Return a queue's state, ages and limits."""
    options = summary.options or {}
    times_ms = {
        "oldest_ready_s": summary.oldest_ready_ms,
        "oldest_claim_s": summary.oldest_claim_ms,
        "unfinished_s": summary.unfinished_ms,
        "no_success_s": summary.activity.get("no_success_ms"),
        "time_limit_s": options.get("time_limit_ms") or None,
    }
    return {
        "is_paused": summary.is_paused,
        "is_stalled": summary.is_stalled,
        "cause": diagnosis.cause,
        "failure": diagnosis.failure and _failure_row(diagnosis.failure),
        "failures": repeated_failures(summary),
        "lacks_consumers": lacks_consumers(summary),
        "takes": summary.activity.get("takes"),
        "producers": summary.activity.get("producers", []),
        "idle_consumers": summary.getters,
        "deliveries_max": options.get("deliveries_max") or None,
        "group_limit": options.get("group_limit"),
        **{name: time_ms and time_ms / 1000 for name, time_ms in times_ms.items()},
    }


def _group_rows(queue: QueueGroups) -> list[dict[str, Any]]:
    return [
        {
            "name": name_text(group.name),
            "parked": group.parked,
            "active": group.active,
            "blocked": group.blocked_by and blocked_text(group),
            "skip": group.blocker_id and {"group": group.name, "item": skip_id(group)},
            "steps": list(queue.steps[group.name].items()),
        }
        for group in queue.groups or ()
    ]


def _claim_row(claim: ClaimedItem[Any], worker: ClientInfo) -> dict[str, Any]:
    return {
        **_item_row(claim.item),
        "fence": str(claim.fence),  # can exceed JavaScript's exact integers
        "worker": client_rows([worker])[0],
        "process": process_of(worker),
        "age_s": claim.age_s,
        "time_left_s": claim.time_left_s,
        "deliveries": claim.item.deliveries,
    }


def _item_row(item: QueueItem[Any]) -> dict[str, Any]:
    task, failure = find_task(item.plain), item.last_failure
    is_skippable = failure and item.job_id and item.group is not None and not item.is_parked
    return {
        "id": item.id,
        "job_id": item.job_id,
        "skip": {"group": item.group, "item": item.job_id} if is_skippable else None,
        "value": truncate(task.message if task else json_lines(item.plain), ITEM_CHARS_MAX),
        "task": task
        and {
            part: escape_controls(truncate(getattr(task, part), ITEM_CHARS_MAX))
            for part in ("name", "id", "arguments")
        },
        "notes": [*item_notes(item), *identity_notes(item)],
        "has_group": item.group is not None,
        "failure": failure and _failure_row(failure),
    }


def _failure_row(failure: DeliveryFailure) -> dict[str, str]:
    return {
        "summary": escape_lines(str(failure)),
        "origin": failure_origin(failure),
        "details": escape_lines(failure.details),
    }
