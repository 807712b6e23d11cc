"""A planted bug: a keeper that counts each renewal without waiting for its acknowledgment.

The keeper is a separate interpreter, which no patch in its client reaches. So `planted_bugs.py` makes the
client start this module instead of the real one.
"""

from raftcoord.client.keeper import process
from raftcoord.client.keeper.table import Slot
from raftcoord.client.session.keepalive import KEEP_ALIVES_PER_TTL


class _BrokenKeeper(process.Keeper):
    async def _renew(self, slot: Slot) -> float:
        sent_at, ttl_s = self._now(), float(slot.read_description()[-1]["ttl_s"])
        slot.keep_until(sent_at + ttl_s)
        await super()._renew(slot)
        return sent_at + ttl_s / KEEP_ALIVES_PER_TTL


def main() -> None:
    vars(process)["Keeper"] = _BrokenKeeper
    process.main()
