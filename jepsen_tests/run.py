"""One run, from its first process to its verdict.

The order: hosts, replicas, clients, faults; then everything is healed, what is left is read, the replicas
compare their states, these are compared once more on the disks, the cluster is taken for lost and comes back,
backups are restored, and the history is judged.
"""

from __future__ import annotations

import asyncio
import glob
import json
import math
import secrets
import shutil
import tempfile
from collections.abc import Callable
from dataclasses import asdict, dataclass, field
from pathlib import Path
from random import Random
from typing import Any, Final

from jepsen_tests.backups import Backup
from jepsen_tests.clients.pool import Crowd, NotConnected
from jepsen_tests.disaster_recovery import bring_back_the_lost
from jepsen_tests.external_checkers import ask_judges, write_files
from jepsen_tests.history import HISTORY, Recorder, calls_of, merge, read_events
from jepsen_tests.hosts.cluster import Cluster
from jepsen_tests.hosts.network import Network
from jepsen_tests.hosts.replica import ROOT
from jepsen_tests.nemesis import FAMILIES
from jepsen_tests.nemesis.family import Broken, NoEffect, Scene
from jepsen_tests.nemesis.operator import verify
from jepsen_tests.releases import is_here, unpack
from jepsen_tests.report.page import write_page
from jepsen_tests.restore_check import read_restored
from jepsen_tests.schedule import OWN_FAMILY, carry_out, plan, too_few
from jepsen_tests.settings import RAFTCOORD, Settings
from jepsen_tests.snapshots import differences
from jepsen_tests.stores import STORES
from jepsen_tests.verdict import Judgement, judge, summary
from jepsen_tests.workloads import WORKLOADS
from jepsen_tests.workloads.workload import Question
from raftcoord.local.lifeline import Lifeline

RESULTS: Final = "results.json"
LOOK_EVERY_S: Final = 0.2

Tell = Callable[[str], None]


@dataclass(slots=True)
class Notes:
    """What a run saw beside its history.

    Attributes:
        findings: broken promises.
        doubts: why the run proves less than it should.
        left_out: families of faults that cannot run here, and faults for which there was no time, with the
            reason.
        backups: the fields of each `Backup` that was restored.
    """

    findings: list[str] = field(default_factory=list)
    doubts: list[str] = field(default_factory=list)
    left_out: dict[str, str] = field(default_factory=dict)
    backups: list[dict[str, Any]] = field(default_factory=list)


def run(settings: Settings, folder: Path, *, with_network: bool, tell: Tell) -> Judgement:
    """Make a run; its history, logs and results are in `folder` afterwards.

    Args:
        with_network: whether this process is in namespaces of its own (see `hosts/network.py`).
        tell: called with a line of progress.
    """
    folder.mkdir(parents=True, exist_ok=True)
    scratch = Path(tempfile.gettempdir()) / f"jepsen-tests-{secrets.token_hex(8)}"
    lifeline = Lifeline(scratch)  # removes the folder, and ends what is left, however this process ends
    notes = Notes()
    try:
        scratch.mkdir()
        asyncio.run(_Run(settings, folder, scratch, lifeline, notes, tell, with_network).go())
    finally:
        lifeline.close()
        shutil.rmtree(scratch, ignore_errors=True)
    merge([*sorted(folder.glob("client-*.jsonl")), folder / "faults.jsonl"], folder / HISTORY)
    for part in (*folder.glob("client-*.json*"), folder / "faults.jsonl"):
        part.unlink()
    (folder / RESULTS).write_text(
        json.dumps({"settings": asdict(settings), "notes": asdict(notes)}), encoding="utf-8"
    )
    return analyze(folder)


def analyze(folder: Path) -> Judgement:
    """Judge the history of a run (again), and write its results and its page."""
    stored = json.loads((folder / RESULTS).read_text(encoding="utf-8"))
    settings = Settings.restored(stored["settings"])
    notes = Notes(**stored["notes"])
    events = list(read_events(folder / HISTORY))
    restored = [
        (Backup(**fields), calls_of(read_events(folder / fields["name"] / HISTORY)))
        for fields in notes.backups
    ]
    findings = WORKLOADS[settings.workload].check(calls_of(events))
    write_files(folder, events, (one for one in findings if isinstance(one, Question)))
    judgement = judge(
        settings.workload,
        events,
        notes.findings,
        notes.doubts,
        settings.time_limit_s,
        restored,
        ask_judges(folder),
    )
    results = {**stored, "command": settings.command, **summary(judgement)}
    (folder / RESULTS).write_text(json.dumps(results, indent=1, ensure_ascii=False) + "\n", encoding="utf-8")
    write_page(folder, settings, notes.left_out, judgement)
    return judgement


class _Run:
    """The part of a run in which processes live."""

    def __init__(
        self,
        settings: Settings,
        folder: Path,
        scratch: Path,
        lifeline: Lifeline,
        notes: Notes,
        tell: Tell,
        with_network: bool,
    ) -> None:
        self.settings, self.folder, self.notes, self.tell = settings, folder, notes, tell
        self._scratch, self._lifeline = scratch, lifeline
        self.network = Network(scratch, lifeline) if with_network else None
        self._leave_out()
        options = [option for family in self.families for option in FAMILIES[family].launch]
        if settings.variant:
            options += ["--variant", settings.variant]
        self.cluster = Cluster(
            settings.replicas,
            self.network,
            scratch,
            folder,
            lifeline,
            options=options,
            in_rooms=any(FAMILIES[family].fills_disks for family in self.families),
            code=self._first_release(),
        )
        self.recorder = Recorder(folder / "faults.jsonl")
        self.crowd = Crowd(settings, self.network, self.cluster, folder, scratch, lifeline)

    async def go(self) -> None:
        try:
            self._start()
            await self.cluster.heal()
            if self.network is not None and self.settings.store == RAFTCOORD:
                await asyncio.to_thread(self.cluster.admit, self.crowd.places)
            await self._disturb()
            self.tell("healed; reading what is left")
            await self.cluster.heal(without_sessions=True)
            await self.crowd.read_finally(self._keys())
            await self._compare()
            await self._lose()
            await self._restore()
        except (TimeoutError, Broken) as error:
            self.notes.findings.append(str(error))
        except NotConnected as error:
            self.notes.doubts.append(str(error))
        finally:
            self.crowd.close()
            self.cluster.close()
            self.recorder.close()
            self.notes.findings += self.cluster.crashes()
            self.notes.doubts += self.crowd.failures

    def _leave_out(self) -> None:
        for family in self.settings.nemesis:
            reason = self._why_not(family)
            if reason:
                self.notes.left_out[family] = reason
                self.notes.doubts.append(f"no {family}: {reason}")

    def _start(self) -> None:
        for replica in self.cluster.replicas:
            if self.settings.store != RAFTCOORD:
                store = STORES[self.settings.store]
                replica.launch.observe = store.observe
                replica.launch.command = store.command(
                    replica.name, replica.address, self.cluster.peers, replica.data
                )
            replica.start()

    def _first_release(self) -> Path:
        """Return where the package is that all replicas run at first."""
        named = [release for name in self.families if (release := FAMILIES[name].begins_with)]
        return unpack(named[0], self._scratch) if named else ROOT

    def _why_not(self, name: str) -> str:
        family = FAMILIES[name]
        if family.needs_network and self.network is None:
            return "no network namespaces here"
        if family.is_alone and len(self.settings.nemesis) > 1:
            return "it goes with no other family"
        if family.begins_with and not is_here(family.begins_with):
            return f"the history of this folder does not have release {family.begins_with}"
        missing = [one for one in family.needs if not (shutil.which(one) or glob.glob(one))]
        return f"not installed: {', '.join(missing)}" if missing else ""

    @property
    def families(self) -> list[str]:
        """The families that can run here."""
        return [family for family in self.settings.nemesis if family not in self.notes.left_out]

    async def _disturb(self) -> None:
        """Let clients call and faults happen until the time is over."""
        settings = self.settings
        families = [*self.families, *([OWN_FAMILY] if settings.nemesis else [])]
        planned = plan(settings.seed, families, settings.time_limit_s)
        self.recorder.start_ns = await self.crowd.start()
        self.tell(f"{settings.clients} clients, {len(planned)} faults, {settings.time_limit_s:g} s")
        watching = asyncio.create_task(self._watch())
        try:
            scene = Scene(self.cluster, self.crowd, Random(0), 0)
            left_out = await carry_out(planned, scene, self.recorder)
            for fault in left_out:
                self.notes.left_out[f"{fault.family}: {fault.name}"] = "others took longer than planned"
            self.notes.doubts += too_few(self.families, planned, left_out)
            await self.crowd.wait()
        finally:
            watching.cancel()

    async def _watch(self) -> None:
        """Start each replica again that ends by itself. The cluster counts these ends."""
        while True:
            for replica in self.cluster.replicas:
                if replica.look():
                    replica.start()
            await asyncio.sleep(LOOK_EVERY_S)

    def _keys(self, until_ns: float = math.inf) -> dict[str, list[str]]:
        """Return the names that were used before a time of the run, by the functions that were called."""
        keys: dict[str, set[str]] = {}
        for path in self.crowd.histories():
            for call in calls_of(read_events(path)):
                if call.called_at < until_ns:
                    keys.setdefault(call.f, set()).add(call.key)
        return {f: sorted(some) for f, some in keys.items()}

    async def _restore(self) -> None:
        """Begin a new cluster with each backup, and read what is in it."""
        start_ns = self.recorder.start_ns
        for number, taken in enumerate(self.cluster.backups):
            backup = Backup(
                name=f"restored-{number}",
                begun_at=taken.begun_ns - start_ns,
                ended_at=taken.ended_ns - start_ns,
            )
            findings = await asyncio.to_thread(
                read_restored,
                self.settings,
                taken.path,
                number,
                self._keys(backup.ended_at),
                self.folder / backup.name,
                self._scratch,
                self._lifeline,
            )
            self.notes.findings += findings
            if not findings:
                self.notes.backups.append(asdict(backup))

    async def _lose(self) -> None:
        if self.settings.store == RAFTCOORD and not self.settings.variant and len(self.cluster.replicas) > 1:
            self.tell("all replicas but one are taken for lost, and come back")
            self.notes.findings += await bring_back_the_lost(self.cluster)
            self.cluster.close()

    async def _compare(self) -> None:
        if self.settings.store != RAFTCOORD:
            return
        try:
            await verify(self.cluster)
        except NoEffect as error:
            self.notes.doubts.append(str(error))
        await self.cluster.heal()
        statuses: dict[str, Any] = await self.cluster.statuses()
        index = min(status["applied_index"] for status in statuses.values())
        self.cluster.close()
        difference = differences({one.name: one.data for one in self.cluster.replicas}, index)
        if difference:
            self.notes.findings.append(difference)
