"""`end-session --dry-run` lists what a session would lose, and says whether that list is complete."""

import asyncio
from functools import partial
from pathlib import Path

import pytest

from raftcoord import Admin, aio
from raftcoord.cli.app import run
from raftcoord.console import session_losses
from raftcoord.console.session_losses import find_losses
from raftcoord.console.viewer import CLIENTS_LISTED_MAX
from raftcoord.machine.object_kind import HOLDERS_SHOWN_MAX
from raftcoord.objects.store import state as store
from tests.support.blocked_clients import staged

SECRET = "a secret of replicas"


async def test_dry_run_lists_every_kind_of_hold_and_ends_nothing(
    tmp_path: Path, capsys: pytest.CaptureFixture[str]
) -> None:
    async with staged(tmp_path) as stage:
        client, other = [await stage.client(name, session_ttl="1h") for name in ("exporter", "web")]
        ledger = aio.Lock("ledger", client=client)
        await ledger.acquire()
        await stage.block(aio.Lock("ledger", client=other).acquire())
        await aio.Lock("unrelated", client=other).acquire()
        await aio.Election("leader", client=client).acquire()
        await aio.Semaphore(name="pool", max_leases=2, client=client).acquire()
        await aio.Variable("registration", client=client).set(1, ephemeral=True)
        await aio.Variable("persistent", client=client).set(1)
        await aio.Queue("invoices", client=client).put(1)
        claim = await aio.Queue("invoices", client=client).claim()
        await stage.block(aio.Barrier("round", parties=2, client=client).wait())
        await stage.block(aio.Schedule("daily", into="runs", every="1d", client=client).run())
        command = ["--address", stage.server.config.listen, "end-session", "--dry-run"]
        assert await asyncio.to_thread(run, [*command, "exporter"]) == 0
        assert capsys.readouterr().out.splitlines() == [
            f"exporter (session {client.session_id}) would lose:",
            "  the leadership of election leader",
            "  lock ledger (1 call waiting)",
            "  its leases of semaphore pool",
            "  its claims on queue invoices",
            "  ephemeral variable registration",
            "  its role as a runner of schedule daily",
            "  its place at barrier round, which would break",
            "The list is complete as of now.",
            "Dry run: the session was not ended.",
        ]
        assert await asyncio.to_thread(run, ["--namespace", "shop", *command, "web"]) == 0
        assert capsys.readouterr().out.splitlines()[:3] == [
            f"Found nothing that web (session {other.session_id}) would lose.",
            "The list may be incomplete. Not checked:",
            "  names outside the namespace shop",
        ]
        assert await asyncio.to_thread(run, [*command, "424242"]) == 1
        assert "does not exist" in capsys.readouterr().err
        await claim.ack()
        await ledger.release()


@pytest.mark.parametrize("is_cut", [False, True])
async def test_dry_run_finds_or_admits_holds_that_a_listing_omits(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch, is_cut: bool
) -> None:
    others = CLIENTS_LISTED_MAX
    if is_cut:
        monkeypatch.setattr(store, "_CLIENTS_SCANNED_MAX", others)
    assert CLIENTS_LISTED_MAX == HOLDERS_SHOWN_MAX
    async with staged(tmp_path) as stage:
        first, last, idle = [await stage.client(name) for name in ("first", "last", "idle")]
        await aio.Queue("q", client=first).put_many(range(others + 1))
        claims = []
        for client in [first] * others + [last]:
            await aio.RWLock("l", client=client).acquire_read()
            await aio.Semaphore(name="s", max_leases=99, client=client).acquire()
            claims.append(await aio.Queue("q", client=client).claim())
            await stage.block(aio.Barrier("b", parties=99, client=client).wait())
        viewer = await stage.viewer()
        found, gaps = await find_losses(viewer, last.session_id)
        nothing, idle_gaps = await find_losses(viewer, idle.session_id)
        for claim in claims:
            await claim.ack()
    assert not nothing
    unknown = ["lock l", "semaphore s", "queue q", "barrier b"] if is_cut else []
    assert (len(found), [gap.split(",")[0] for gap in gaps]) == (4 - len(unknown), unknown)
    assert idle_gaps == gaps


async def test_dry_run_pages_through_listings_and_admits_where_it_stops(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    async with staged(tmp_path) as stage:
        client, other, viewer = (
            await stage.client("client"),
            await stage.client("other"),
            await stage.viewer(),
        )
        for name in "abc":
            await aio.Lock(name, client=client).acquire()
        await aio.Queue("q", client=client).put_many(range(12))
        claims = [await aio.Queue("q", client=each).claim() for each in [other] * 11 + [client]]
        monkeypatch.setattr(viewer, "objects", partial(viewer.objects, rows_max=2))
        assert await find_losses(viewer, client.session_id) == (
            ["lock a", "lock b", "lock c", "its claims on queue q"],
            [],
        )
        monkeypatch.setattr(session_losses, "PAGES_MAX", 1)
        monkeypatch.setattr(session_losses, "STALE_S_MAX", -1)
        found, gaps = await find_losses(viewer, client.session_id)
        assert found == ["lock a", "lock b", "its claims on queue q"]
        assert [gap.split(",")[0] for gap in gaps] == ["recent changes", "some locks"]
        for claim in claims:
            await claim.ack()


async def test_dry_run_shows_only_what_the_token_may_read(tmp_path: Path) -> None:
    async with staged(tmp_path, secret=SECRET) as stage:
        admin = Admin(stage.server.config.listen, secret=SECRET)
        writer = await asyncio.to_thread(admin.add_token, "writer", write=["*"])
        reader = await asyncio.to_thread(admin.add_token, "reader", read=["shop/"])
        client = await stage.client("client", token=writer, session_ttl="1h")
        for name in ("payroll", "shop/orders"):
            await aio.Lock(name, client=client).acquire()
        assert [
            await find_losses(await stage.viewer(token=token), client.session_id)
            for token in (writer, reader)
        ] == [
            (["lock payroll", "lock shop/orders"], []),
            (["lock shop/orders"], ["names that your token may not read"]),
        ]
