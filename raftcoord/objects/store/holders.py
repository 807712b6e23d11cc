"""Finds the holders and waiters of locks and semaphores, for `client/session/holder_lookups.py`."""

from typing import Final

from raftcoord.client.session.holder_lookups import Found, Held, Source, sources
from raftcoord.client.session.interface import SessionAccess
from raftcoord.objects.store.operations import Entry, Find
from raftcoord.protocol.stalls import Contention

TIMEOUT_S: Final = 5.0
_KIND_BY_TAG: Final = {"locks": "lock", "semaphores": "semaphore"}


def report_stalls(kind: str, *aliases: str) -> None:
    """Include a kind in the stall reports. `aliases` are the kinds of other handles for the same objects."""
    sources.update(dict.fromkeys((kind, *aliases), Source(kind, _find_held)))


async def _find_held(core: SessionAccess, keys: list[bytes]) -> Found:
    """Return the held locks and semaphores among `keys`; none if the cluster refuses."""
    code, payload = await core.request(Find(keys), TIMEOUT_S, core.session)
    entries = [] if code else [Entry(*entry) for entry in payload]
    owners = {entry.name: entry.holders for entry in entries if entry.kind == "variables"}
    return {
        (_KIND_BY_TAG[entry.kind], entry.name): Held(
            Contention(
                entry.holders,
                entry.waits,
                None if entry.changed_ms_ago is None else entry.changed_ms_ago / 1000,
                owners.get(entry.name, ()) if entry.kind == "locks" else (),
            ),
            entry.revision,
            entry.holders,
            entry.waiters,
        )
        for entry in entries
        if entry.kind in _KIND_BY_TAG and entry.holders
    }
