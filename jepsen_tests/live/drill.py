"""Records a live run: the workload, the wait for a stable leader, the final read and the clean-up.

Invariants:
  1. It injects no fault.
  2. The first interrupt ends the workload, and the second stops waiting for the cluster. After either, the
     objects are deleted and the history is saved.
  3. Unavailability proves no violation: if the final read cannot run, the verdict is at best UNKNOWN.
"""

import asyncio
import contextlib
import json
import logging
import math
import os
import shutil
import signal
import sys
import tempfile
import time
from dataclasses import asdict, replace
from pathlib import Path
from typing import Final

from jepsen_tests.clients.pool import ClientPool, NotConnected
from jepsen_tests.live.deployment import PROBE, TIMEOUT_S, CannotStart, Deployment
from jepsen_tests.live.timeline import OUTAGE_MIN_S, Timeline
from jepsen_tests.run import RunNotes, save
from jepsen_tests.settings import CALL_TIMEOUT_S, SESSION_TTLS_S, STOP_FILE, Settings
from raftcoord import CertificateError, RaftcoordError, aio
from raftcoord.admin.discovery import Discovery, successful_statuses
from raftcoord.client.addresses import parse_addresses
from raftcoord.client.token_source import TokenSource
from raftcoord.local.lifeline import Lifeline

_TICK_S: Final = 0.1
_POLL_INTERVAL_S: Final = 0.25
_STATUS_TIMEOUT_S: Final = 1.0
_IDLE_S: Final = 0.3  # after this long without a success, a probe tells an outage from an idle workload
_EXPIRY_MARGIN_S: Final = 2.0  # under one leader, an abandoned session ends within its TTL plus this
_FINAL_S_PER_OBJECT: Final = 0.5
_LOG_INTERVAL_S: Final = 5.0  # between status lines, if the output is not a terminal
_UNNOTICED: Final = "so lost writes may have gone unnoticed"


def record_live_run(deployment: Deployment, settings: Settings, directory: Path, recovery_s: float) -> None:
    """Run a workload against a deployment, and save its history in `directory` for `analyze`.

    Args:
        recovery_s: how long to wait for the cluster after the workload.

    Raises:
        CannotStart: the cluster or `directory` cannot be used.
    """
    logging.getLogger("raftcoord").addHandler(logging.NullHandler())  # the status line reports outages
    deployment.check_access()
    try:
        directory.mkdir(parents=True, exist_ok=True)
        if any(directory.iterdir()):
            raise CannotStart(f"{directory} is not empty. Choose another --folder")
    except OSError as error:
        raise CannotStart(f"cannot create {directory}: {error.strerror}. Choose another --folder") from None
    scratch = Path(tempfile.mkdtemp(prefix="jepsen-tests-"))
    lifeline = Lifeline(scratch)  # kills the clients and deletes `scratch`, even if we are killed
    try:
        pool = ClientPool(settings, None, deployment, directory, scratch, lifeline)
        asyncio.run(_Drill(deployment, pool, scratch / STOP_FILE, recovery_s).record(directory))
    finally:
        lifeline.close()


class _Console:
    """Prints messages above a status line. A closed terminal or pipe must not prevent the clean-up."""

    def __init__(self) -> None:
        self._is_terminal = sys.stdout.isatty()
        self._logged_s = -math.inf

    def say(self, text: str) -> None:
        self._write("\r\x1b[K" * self._is_terminal + f"{time.strftime('%H:%M:%S')} {text}\n")

    def show_status(self, text: str) -> None:
        if self._is_terminal:
            self._write(f"\r\x1b[K{text[: shutil.get_terminal_size().columns - 1]}")
        elif time.monotonic() - self._logged_s >= _LOG_INTERVAL_S:
            self._logged_s = time.monotonic()
            self.say(text)

    def _write(self, text: str) -> None:
        try:
            print(text, end="", flush=True)
        except OSError:
            os.dup2(os.open(os.devnull, os.O_WRONLY), sys.stdout.fileno())


class _Drill:
    """One live run. Times are in seconds on the monotonic clock."""

    def __init__(self, deployment: Deployment, pool: ClientPool, stop_file: Path, recovery_s: float) -> None:
        self._deployment, self._pool = deployment, pool
        self._stop_file, self._recovery_s = stop_file, recovery_s
        self._timeline, self._notes, self._console = Timeline(), RunNotes(), _Console()
        self._start_s = self._workload_end_s = self._recovered_s = math.inf
        self._interrupts = self._calls = 0
        self._ttl_s = max(SESSION_TTLS_S)  # the longest TTL, which the cluster's minimum may raise
        self._read_bytes: dict[Path, int] = {}

    async def record(self, directory: Path) -> None:
        say, deployment = self._console.say, self._deployment
        say(f"Testing {deployment.address} in the namespace {deployment.namespace}.")
        say(f"If this process is killed, clean up with: {deployment.cleanup_command}")
        client = aio.Client(
            deployment.address,
            namespace=deployment.namespace,
            session_ttl=self._ttl_s,
            set_as_default=False,
        )
        work = asyncio.create_task(self._work())
        for number in (signal.SIGINT, signal.SIGTERM, signal.SIGHUP):
            if number != signal.SIGHUP or signal.getsignal(number) != signal.SIG_IGN:  # respect `nohup`
                asyncio.get_running_loop().add_signal_handler(number, self._interrupt, work)
        observers = [
            asyncio.create_task(one) for one in (self._poll(client), self._probe(client), self._show())
        ]
        try:
            finished, _ = await asyncio.wait([work, *observers], return_when=asyncio.FIRST_COMPLETED)
            if work.cancelled():
                self._notes.doubts.append(f"the run was interrupted twice, {_UNNOTICED}")
            else:
                finished.pop().result()  # an observer only ends with an exception
        except Exception as error:  # or `analyze` would later pass a history that lacks the final read
            self._notes.doubts.append(f"the run crashed ({type(error).__name__}), {_UNNOTICED}")
            raise
        finally:
            for task in (work, *observers):
                task.cancel()
            self._pool.close()
            try:
                settings = self._conclude()
            finally:
                await asyncio.gather(asyncio.to_thread(self._clean_up), client.close())
            save(directory, settings, self._notes)
        say(f"Checking the history. To repeat that later: python -m jepsen_tests analyze {directory}")

    def _interrupt(self, work: asyncio.Task[None]) -> None:
        self._interrupts += 1
        if self._interrupts == 1:
            self._console.say("Finishing. Press Ctrl-C again to skip the final read.")
        else:
            work.cancel()

    async def _work(self) -> None:
        try:
            self._start_s = await self._pool.start() / 1e9
        except NotConnected as error:
            self._notes.doubts.append(f"{error}; see client-*.log")
            return
        self._notes.started_at = time.time() - (time.monotonic() - self._start_s)
        self._timeline.add_success(self._start_s)
        self._console.say("Running. Cause faults now, and press Ctrl-C when you are done.")
        deadline_s = self._start_s + self._pool.settings.time_limit_s
        while time.monotonic() < deadline_s and not self._interrupts:  # noqa: ASYNC110
            await asyncio.sleep(_TICK_S)
        self._stop_file.touch()
        self._workload_end_s = min(deadline_s, time.monotonic())
        self._console.say("Stop causing faults, and bring the cluster back: the final read needs a leader.")
        if await self._wait_for_recovery():
            self._console.say("Reading the final state.")
            self._recovered_s = self._timeline.last_success_s
            keys = await asyncio.to_thread(self._pool.keys)
            await self._pool.final_read(keys, _FINAL_S_PER_OBJECT * sum(map(len, keys.values())))
        else:
            is_refused = self._timeline.is_token_refused
            reason = (
                "refused the run's token" if is_refused else f"did not recover within {self._recovery_s:g} s"
            )
            self._notes.doubts.append(f"the cluster {reason}, {_UNNOTICED}")

    async def _wait_for_recovery(self) -> bool:
        """Wait until the clients have exited, and one leader has then served until their sessions ended."""
        exits = asyncio.create_task(self._pool.wait(self._recovery_s))
        deadline_s, exited_s, timeline = time.monotonic() + self._recovery_s, math.inf, self._timeline
        try:
            # A leader that is stable at the deadline gets the time that it needs.
            while (now_s := time.monotonic()) < deadline_s or timeline.stable_since_s < deadline_s:
                if exits.done():
                    exited_s, settle_s = min(exited_s, now_s), self._ttl_s + _EXPIRY_MARGIN_S
                    if timeline.last_success_s - max(exited_s, timeline.stable_since_s) >= settle_s:
                        return True
                    if now_s > max(deadline_s, exited_s + settle_s) + TIMEOUT_S:
                        break  # the leader does not serve the probes
                await asyncio.sleep(_TICK_S)
            return False
        finally:
            exits.cancel()

    async def _poll(self, client: aio.Client) -> None:
        """Record the replicas' statuses, which any token may read."""
        token = TokenSource()  # it keeps the last usable certificate files during a renewal
        while True:
            asked_s, results = time.monotonic(), {}
            # The client knows other replicas, in case the configured addresses are all down.
            for address in dict.fromkeys((self._deployment.address, client.address)):
                discovery = Discovery(parse_addresses(address), token)
                with contextlib.suppress(ValueError, CertificateError):  # a file is being replaced
                    results = await asyncio.to_thread(
                        discovery.statuses, _STATUS_TIMEOUT_S, total_s=2 * _STATUS_TIMEOUT_S
                    )
                if successful_statuses(results):
                    break
            for fault in self._timeline.add_statuses(results, asked_s, time.monotonic()):
                self._console.say(f"{fault.name}: {fault.text}")
            await asyncio.sleep(_POLL_INTERVAL_S)

    async def _probe(self, client: aio.Client) -> None:
        while True:
            self._read_histories()
            if time.monotonic() - self._timeline.last_success_s > _IDLE_S:
                with contextlib.suppress(RaftcoordError, TimeoutError, ValueError):
                    async with asyncio.timeout(CALL_TIMEOUT_S):
                        await aio.Variable(PROBE, client=client).delete()
                    self._timeline.add_success(time.monotonic())
                    if core := client._cores.in_this_process():
                        self._ttl_s = max(self._ttl_s, core.session.ttl_s)
            await asyncio.sleep(_TICK_S)

    async def _show(self) -> None:
        while True:
            self._read_histories()
            now_s, timeline = time.monotonic(), self._timeline
            if now_s > self._start_s:
                minutes, seconds = divmod(int(now_s - self._start_s), 60)
                gap_s = now_s - timeline.last_success_s
                outage = f"OUTAGE for {gap_s:.0f} s" if gap_s >= OUTAGE_MIN_S else "no outage"
                leader = f"leader {timeline.leader}" if timeline.leader else "no leader"
                leader = "token refused" if timeline.is_token_refused else leader
                self._console.show_status(
                    f"{minutes}:{seconds:02} elapsed, {self._calls:,} calls, {leader}, {outage}"
                )
            await asyncio.sleep(_POLL_INTERVAL_S)

    def _read_histories(self) -> None:
        """Count the calls that the clients have recorded since the last time."""
        for path in self._pool.histories():
            with path.open("rb") as file:
                file.seek(self._read_bytes.get(path, 0))
                lines = [line for line in file if line.endswith(b"\n")]
            self._read_bytes[path] = self._read_bytes.get(path, 0) + sum(map(len, lines))
            for event in map(json.loads, lines):
                self._calls += event["type"] == "invoke"
                if event["type"] == "ok":
                    self._timeline.add_success(self._start_s + event["time"] / 1e9)

    def _conclude(self) -> Settings:
        """Complete the notes, and return the settings with the workload's actual duration."""
        self._read_histories()
        now_s, notes = time.monotonic(), self._notes
        notes.doubts += self._pool.failures
        if self._timeline.split:
            clusters = " and ".join(f"({', '.join(one.statuses)})" for one in self._timeline.split)
            notes.findings.append(f"split brain: separate clusters served at the same time, at {clusters}")
        if now_s < self._start_s:
            notes.started_at = time.time()
            return replace(self._pool.settings, time_limit_s=0.0)
        end_s = min(self._workload_end_s, now_s)
        faults = self._timeline.faults(start_s=self._start_s, recovered_s=self._recovered_s, end_s=now_s)
        notes.observed = [*map(asdict, faults)]
        return replace(self._pool.settings, time_limit_s=round(end_s - self._start_s, 1))

    def _clean_up(self) -> None:
        # A client stays with one cluster, so each side of a split brain needs its own clean-up.
        sides = [",".join(one.statuses) for one in self._timeline.split]
        for address in sides or [self._deployment.address]:
            deployment = replace(self._deployment, address=address)
            try:
                self._console.say(f"Deleted the run's {deployment.delete_objects():,} objects.")
            except (RaftcoordError, ValueError) as error:
                advice = f"delete the run's objects with: {deployment.cleanup_command}"
                self._notes.doubts.append(f"the clean-up failed ({error}); {advice}")
