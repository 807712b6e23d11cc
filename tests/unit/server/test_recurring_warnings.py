"""A status warning clears with its cause, and returns with it. The nearest healthy state has no warning."""

import asyncio

from raftcoord.server.health.fsync_latency import WINDOW_S
from raftcoord.server.leader import auto_backup
from raftcoord.server.leader.auto_backup import POLL_EVERY_S, AutoBackup, BackupFailed
from tests.support.autojump_loop import let_pass, until
from tests.support.certificates import sign
from tests.support.server_harness import RawClient, serving


def warnings_of(server):
    return "\n".join(server.status()["warnings"])


async def test_each_certificate_warns_in_its_last_30_days_only(tmp_path):
    async with serving(tmp_path, **sign("r1", 90).write(tmp_path)) as server:
        for _ in range(2):
            sign("r1", 30.5).write(tmp_path)
            await let_pass(2)
            assert not warnings_of(server)
            sign("r1", 29.5).write(tmp_path)
            await let_pass(2)
            assert "the certificate expires in 29 days" in warnings_of(server)


async def test_same_unloadable_tls_key_warns_each_time(tmp_path):
    async with serving(tmp_path, **sign("r1", 90).write(tmp_path)) as server:
        key = (tmp_path / "key").read_bytes()
        for _ in range(2):
            (tmp_path / "key").write_bytes(key[:40])
            await let_pass(2)
            assert "The previous files stay in use" in warnings_of(server)
            (tmp_path / "key").write_bytes(key)
            await let_pass(2)
            assert not warnings_of(server)


async def test_disk_warns_each_time_that_fsyncs_take_over_50_ms(server):
    for took_s in (0.05, 0.051) * 2:
        for _ in range(round(WINDOW_S) + 5):
            for _ in range(5):
                server.engine_status().sync_s.observe(took_s)
            await let_pass(1)
        assert ("the disk is slow" in warnings_of(server)) == (took_s > 0.05)


async def test_connections_warn_each_time_that_they_near_the_limit(tmp_path):
    async with serving(tmp_path, limits={"connections_max": 10}) as server:
        for _ in range(8):
            await RawClient.observer(server)
        for _ in range(2):
            assert not warnings_of(server)
            ninth = await RawClient.observer(server)
            assert "9 of 10 client connections" in warnings_of(server)
            await ninth.close()
            await until(lambda: len(server.frontend.connections) == 8)


def script_backups(monkeypatch):
    """Return a function that ends the next backup attempt. A real process does not follow virtual time."""
    outcomes = asyncio.Queue()

    async def run_process(self, request, *arguments):
        if not request["takes"]:
            return {"ago_s": None}
        outcome = await outcomes.get()
        outcomes.task_done()
        if "error" in outcome:
            raise BackupFailed(outcome["error"])
        return {"path": "store.backup", "objection": outcome.get("removal_error"), **outcome}

    async def attempt(**outcome):
        outcomes.put_nowait(outcome)
        await asyncio.wait_for(outcomes.join(), 2 * POLL_EVERY_S)
        await let_pass(0.5)

    monkeypatch.setattr(AutoBackup, "_run_process", run_process)
    return attempt


async def test_backup_failures_and_their_backoff_restart_after_a_success(tmp_path, monkeypatch, caplog):
    attempt = script_backups(monkeypatch)
    monkeypatch.setattr(auto_backup, "RETRY_S", 2)
    async with serving(tmp_path, backup_dir=str(tmp_path / "backups"), backup_every_s=10) as server:
        for _ in range(2):
            for times, retry_s in (("", 2), (" 2 times in a row", 4)):
                caplog.clear()
                await attempt(error="no space")
                assert f"the scheduled backup failed{times}: no space" in warnings_of(server)
                assert f"next_try_s={retry_s} " in caplog.text
            await attempt()
            assert not warnings_of(server)


async def test_each_failed_removal_of_old_backups_warns_until_the_next_backup(tmp_path, monkeypatch):
    attempt = script_backups(monkeypatch)
    async with serving(tmp_path, backup_dir=str(tmp_path / "backups"), backup_every_s=10) as server:
        for _ in range(2):
            await attempt(removal_error="read-only")
            assert "older backups were not removed: read-only" in warnings_of(server)
            await attempt(objection="they belong to another cluster")  # kept on purpose
            assert not warnings_of(server)
