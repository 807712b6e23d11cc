"""CLI behavior when output cannot be written, is not read, or cannot be encoded for the terminal."""

import asyncio
import base64
import contextlib
import io
import itertools
import json
import os
import signal
import sys
from collections.abc import Iterator
from pathlib import Path
from types import SimpleNamespace
from typing import Any, TextIO
from unittest import mock

import pytest
from rich.table import Table

from raftcoord import NotConnected
from raftcoord.cli.app import run
from raftcoord.cli.commands import backup as backup_commands
from raftcoord.cli.commands import cluster as cluster_commands
from raftcoord.cli.commands.queue_get import _Printer
from raftcoord.cli.tables import table_console
from raftcoord.cli.values import print_value
from raftcoord.local.replica_process import ProcessState
from raftcoord.objects.queue import operations as queues
from raftcoord.protocol.errors import Code
from raftcoord.protocol.values import VERSION_MARKER, pack_value
from tests.support.backup_helpers import EMPTY, write_backup
from tests.support.capabilities import needs_full_device
from tests.support.fake_replica import Peer, answer, ok, scripted


class Stopped(Exception):
    """Breaks out of an infinite loop."""


@pytest.fixture(params=["its reader has ended", pytest.param("its disk is full", marks=needs_full_device)])
def unwritable(request: pytest.FixtureRequest) -> Iterator[TextIO]:
    """A stream on which every write fails."""
    if request.param == "its disk is full":
        stream = open("/dev/full", "w")  # noqa: SIM115 - its end fails as well
    else:
        reader, writer = os.pipe()
        os.close(reader)
        stream = os.fdopen(writer, "w")
    yield stream
    with contextlib.suppress(OSError):
        stream.close()


def take_backups(
    monkeypatch: pytest.MonkeyPatch, directory: Path, count: int, *errors: Exception
) -> list[float]:
    """Run `backup --every 1h --keep 2` without a cluster, and return the sleep after each backup.

    The first backups fail with the given errors.
    """
    left = list(errors)
    hours = itertools.count(1_800_000_000_000, 3_600_000)
    slept: list[float] = []

    def take_one(_: Any, path: str) -> Any:
        if left:
            raise left.pop(0)
        write_backup(Path(path), EMPTY)
        return SimpleNamespace(size_bytes=5, replica="r1", index=1)

    def sleep(duration_s: float) -> None:
        slept.append(duration_s)
        if len(slept) == count:
            raise Stopped

    monkeypatch.setattr(backup_commands, "wall_clock_ms", lambda: next(hours))
    monkeypatch.setattr(backup_commands, "_take_backup", take_one)
    monkeypatch.setattr(backup_commands, "time", SimpleNamespace(monotonic=lambda: 0.0, sleep=sleep))
    with pytest.raises(Stopped):
        backup_commands._take_periodically(SimpleNamespace(), str(directory / "store.backup"), 3600.0, 2)  # type: ignore[arg-type]
    return slept


def test_periodic_backup_continues_when_output_is_unwritable(
    unwritable: TextIO, monkeypatch: pytest.MonkeyPatch, tmp_path: Path
) -> None:
    monkeypatch.setattr(sys, "stdout", unwritable)
    monkeypatch.setattr(sys, "stderr", unwritable)
    assert take_backups(monkeypatch, tmp_path, 5) == [3600.0] * 5
    assert len(list(tmp_path.iterdir())) == 2


def test_failed_periodic_backup_is_retried_after_one_minute(
    monkeypatch: pytest.MonkeyPatch, tmp_path: Path
) -> None:
    errors = OSError(28, "No space left on device"), NotConnected("no replica answers")
    assert take_backups(monkeypatch, tmp_path, 3, *errors) == [60.0, 60.0, 3600.0]


def test_periodic_backup_succeeds_even_if_pruning_fails(
    monkeypatch: pytest.MonkeyPatch, tmp_path: Path, capsys: pytest.CaptureFixture[str]
) -> None:
    def refuse(*_: object) -> None:
        raise PermissionError(13, "Permission denied")

    monkeypatch.setattr(Path, "unlink", refuse)
    assert take_backups(monkeypatch, tmp_path, 3) == [3600.0] * 3
    out, err = capsys.readouterr()
    assert out.count("up to entry 1") == 3
    assert err == "raftcoord: cannot remove older backups: [Errno 13] Permission denied\n"


def test_cli_up_keeps_supervising_when_stdout_is_unwritable(
    unwritable: TextIO, monkeypatch: pytest.MonkeyPatch
) -> None:
    looks = itertools.count()

    class Cluster:
        replicas = 3
        addresses = ("a:1", "b:1", "c:1")

        def state(self, index: int) -> ProcessState:
            return ProcessState.DOWN if next(looks) > 3 * index else ProcessState.RUNNING

        def exit_code(self, index: int) -> int:
            return 1

        def logs(self, index: int, lines: int) -> str:
            return "the last line"

        def restart(self, index: int, *, wait: bool) -> None:
            """Do nothing, as if the replica exited again immediately."""

    monkeypatch.setattr(sys, "stdout", unwritable)
    monkeypatch.setattr(cluster_commands, "_WATCH_INTERVAL_S", 0)
    cluster_commands._supervise(Cluster())  # type: ignore[arg-type]


@pytest.mark.parametrize(
    "address", ["[fe80::1]:7400", "[fe80:a:b:1]:7400", "[2001:db8:85a3:8d3:1319:8a2e:370:7348]:7400"]
)
def test_cli_tables_do_not_truncate_addresses_in_narrow_terminal(
    address: str, monkeypatch: pytest.MonkeyPatch, capsys: pytest.CaptureFixture[str]
) -> None:
    monkeypatch.setenv("FORCE_COLOR", "1")
    monkeypatch.setenv("COLUMNS", "40")
    console = table_console()
    table = Table("replica", "address", "role", box=None)
    table.add_row("r1", address, "follower")
    console.print(table)
    console.print(f"r1 waits for r2 ({address})")
    assert capsys.readouterr().out.count(address) == 2


def test_cli_escapes_characters_that_terminal_cannot_encode(monkeypatch: pytest.MonkeyPatch) -> None:
    content = io.BytesIO()
    monkeypatch.setattr(sys, "stdout", io.TextIOWrapper(content, "latin-1"))
    assert run(["--version"]) == 0
    value = "é → 😀"
    print_value(value, raw=False)
    print_value(value, raw=True)
    shown, raw = content.getvalue().decode("latin-1").splitlines()[-2:]
    assert json.loads(shown) == value
    assert raw == r"é \u2192 \ud83d\ude00"


@pytest.mark.parametrize("count", [("--all",), ("--count", "3")])
def test_cli_queue_get_prints_undecodable_item_as_base64(
    capfd: pytest.CaptureFixture[str], count: tuple[str, ...]
) -> None:
    of_a_newer_release = bytes((VERSION_MARKER, 255)) + b"\xd4\x63\x00"
    items = [pack_value("a"), of_a_newer_release, pack_value("b")]

    def take(request: Any) -> list[Any]:
        count = request.operation.count
        return ok(request, [items.pop(0) for _ in range(count if count > 0 else len(items))])

    async def scenario() -> int:
        answers = {queues.Size: lambda request: ok(request, 3), queues.Get: take}
        async with Peer(answers=scripted(answers)) as peer:
            return await asyncio.to_thread(run, ["--address", peer.address, "queue", "get", "q", *count])

    assert asyncio.run(scenario()) == 0
    out, err = capfd.readouterr()
    first, packed, last = map(json.loads, out.splitlines())
    assert (first, last) == ("a", "b")
    assert base64.b64decode(packed["base64"]) == of_a_newer_release
    assert "install a newer release" in err


@pytest.mark.parametrize("is_read", [True, False])
def test_cli_queue_get_acks_item_on_ctrl_c_only_if_it_was_read(
    is_read: bool, monkeypatch: pytest.MonkeyPatch
) -> None:
    """The reader may consume the item just before the command checks the pipe."""
    reading, writing = os.pipe()
    kept = []
    loan: Any = SimpleNamespace(
        blobs=SimpleNamespace(result=lambda: [b"\x07"]), ack=lambda: kept.append(True)
    )
    client: Any = SimpleNamespace(run=lambda settled: settled.close())

    def print_and_interrupt(value: Any, *, raw: bool) -> None:
        print_value(value, raw=raw)
        if is_read:
            assert os.read(reading, 100) == b"7\n"
        signal.raise_signal(signal.SIGINT)

    with open(reading, "rb"), open(writing, "w") as output:
        monkeypatch.setattr(sys, "stdout", output)
        monkeypatch.setattr("raftcoord.cli.commands.queue_get.print_value", print_and_interrupt)
        with pytest.raises(KeyboardInterrupt):
            _Printer(client, raw=False).print_loans([loan])
    assert kept == [True] * is_read


def test_cli_queue_get_reports_denied_size_check_instead_of_empty_queue(
    capsys: pytest.CaptureFixture[str],
) -> None:
    sizes = iter([lambda request: ok(request, 3)])

    def size(request: Any) -> list[Any]:
        return next(sizes, lambda request: answer(request, Code.DENIED, "the token is gone"))(request)

    async def scenario() -> int:
        answers = {queues.Size: size, queues.Get: lambda request: answer(request, Code.EMPTY)}
        async with Peer(answers=scripted(answers)) as peer:
            return await asyncio.to_thread(run, ["--address", peer.address, "queue", "get", "q", "--all"])

    assert asyncio.run(scenario()) == 1
    assert "the token is gone" in capsys.readouterr().err


def test_cli_up_always_restarts_replica_that_crashes_rarely(monkeypatch: pytest.MonkeyPatch) -> None:
    hours, restarts = itertools.count(), itertools.count(1)

    def restart(index: int, *, wait: bool) -> None:
        if next(restarts) == 20:
            raise Stopped

    cluster = mock.Mock(replicas=1, addresses=["a:1"], restart=restart, exit_code=lambda index: -9)
    cluster.state.return_value = ProcessState.DOWN
    clock = mock.Mock(monotonic=lambda: 3600.0 * next(hours))
    monkeypatch.setattr(cluster_commands, "time", clock)
    with pytest.raises(Stopped):
        cluster_commands._supervise(cluster)
