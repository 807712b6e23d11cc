"""Names the holders of the locks or the semaphore that a command has timed out on."""

from collections.abc import Sequence
from typing import Final

from raftcoord import Client
from raftcoord.client.session.holder_lookups import NOTE_OBJECTS_MAX, HolderLookups, describe, sources

# Longer than the library's limit, because nothing else reports the holder that makes a cron job skip its run.
_LOOKUP_TIMEOUT_S: Final = 2.0


async def describe_holders(client: Client, kind: str, names: Sequence[str]) -> str:
    """Return one line about the held objects among `names`, or "" if no holder is known."""
    source, lookups = sources[kind], HolderLookups(await client.aio._open())
    keys = {name: client.aio.key_of(name) for name in names}
    await lookups.refresh(source, list(keys.values()), _LOOKUP_TIMEOUT_S)
    clauses = [
        f"{'It' if len(keys) == 1 else repr(name):.200} {describe(latest[0], age_s=0)}"
        for name, key in keys.items()
        if (latest := lookups.latest(source.kind, key))
    ]
    if len(clauses) > NOTE_OBJECTS_MAX:
        clauses[NOTE_OBJECTS_MAX:] = [f"and {len(clauses) - NOTE_OBJECTS_MAX} more"]
    return "; ".join(clauses)
