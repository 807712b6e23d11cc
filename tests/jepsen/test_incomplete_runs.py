"""`analyze` refuses a history that lacks events, and a run says in advance what it cannot do."""

import json
import math
import shutil
from dataclasses import asdict
from pathlib import Path

import pytest

from jepsen_tests.__main__ import main
from jepsen_tests.backups import Backup
from jepsen_tests.history import HISTORY, merge
from jepsen_tests.run import RESULTS, RunNotes, _Run, save
from jepsen_tests.settings import Settings
from tests.jepsen.history_builder import History


def saved_run(
    directory: Path,
    *,
    final_read: int = 1,
    restored_read: int = 2,
    is_analyzed: bool = True,
    is_counted: bool = True,
) -> Path:
    """Save a run that writes 1 and 2, and that has a backup. Return the path of its history."""
    calls = History().call("write", 1, 1).call("write", 2, 2).call("read", None, final_read, client="9:final")
    restored = History().call("read", None, restored_read, client="900:final", at=(8, 9))
    (directory / "restored-0").mkdir()
    for path, history in ((directory / "client-1.jsonl", calls), (directory / "restored-0/part", restored)):
        path.write_text("".join(json.dumps(event) + "\n" for event in history.events))
    merge([directory / "restored-0/part"], directory / "restored-0" / HISTORY)
    notes = RunNotes(backups=[asdict(Backup(name="restored-0", begun_at=5 * 10**9, ended_at=6 * 10**9))])
    save(directory, Settings(workload="register", time_limit_s=math.inf, namespace="jepsen/1"), notes)
    if not is_counted:  # as before 0.9.0
        stored = json.loads((directory / RESULTS).read_text())
        del stored["events"]
        (directory / RESULTS).write_text(json.dumps(stored))
    if is_analyzed:
        assert main(["analyze", str(directory)]) == (0 if final_read == restored_read == 2 else 1)
    return directory / HISTORY


def assert_refused(
    directory: Path, capsys: pytest.CaptureFixture[str], message: str = "is incomplete"
) -> None:
    before = {path: path.read_bytes() for path in directory.iterdir() if path.is_file()}
    assert main(["analyze", str(directory)]) == 2
    assert message in capsys.readouterr().err
    assert {path: path.read_bytes() for path in directory.iterdir() if path.is_file()} == before


@pytest.mark.parametrize(("is_analyzed", "is_counted"), [(True, True), (False, True), (True, False)])
def test_history_with_any_gap_is_refused(tmp_path, capsys, is_analyzed, is_counted):
    path = saved_run(tmp_path, is_analyzed=is_analyzed, is_counted=is_counted)
    lines = path.read_text().splitlines(keepends=True)
    for start in range(len(lines)):
        for end in range(start + 1, len(lines) + 1):
            path.write_text("".join(lines[:start] + lines[end:]))
            assert_refused(tmp_path, capsys)
        path.write_text("".join(lines[:start]) + lines[start][:20])
        assert_refused(tmp_path, capsys, f"ends in the middle of line {start + 1}")


def test_history_without_any_count_must_reach_the_final_read(tmp_path, capsys):
    path = saved_run(tmp_path, is_analyzed=False, is_counted=False)
    text = path.read_text()
    path.write_text("".join(text.splitlines(keepends=True)[:4]))
    assert_refused(tmp_path, capsys, "ends before the final read")
    path.write_text(text)
    assert main(["analyze", str(tmp_path)]) == 1


def test_cut_history_that_an_earlier_release_counted_again_is_refused(tmp_path, capsys):
    path = saved_run(tmp_path, is_counted=False)
    path.write_text("".join(path.read_text().splitlines(keepends=True)[:4]))
    stored = json.loads((tmp_path / RESULTS).read_text())
    stored |= {"verdict": "VALID", "operations": 2, "counts": {"write": {"ok": 2}}, "problems": []}
    (tmp_path / RESULTS).write_text(json.dumps(stored))
    assert_refused(tmp_path, capsys, "ends before the final read")


def test_uncounted_history_of_restored_backup_must_still_show_its_violation(tmp_path, capsys):
    saved_run(tmp_path, final_read=2, restored_read=1, is_counted=False)
    assert main(["analyze", str(tmp_path)]) == 1
    path = tmp_path / "restored-0" / HISTORY
    for text in (path.read_text().splitlines(keepends=True)[0], ""):
        path.write_text(text)
        assert_refused(tmp_path, capsys, f"{path} is incomplete")


def test_incomplete_history_of_restored_backup_is_refused(tmp_path, capsys):
    saved_run(tmp_path, final_read=2)
    (tmp_path / "restored-0" / HISTORY).write_text("")
    assert_refused(tmp_path, capsys, "has 0 events, but the run recorded 2")
    shutil.rmtree(tmp_path / "restored-0")
    assert_refused(tmp_path, capsys, "is missing")


@pytest.mark.parametrize(("final_read", "code"), [(2, 0), (1, 1)])
def test_files_from_an_editor_keep_their_verdict(tmp_path, final_read, code):
    path = saved_run(tmp_path, final_read=final_read)
    path.write_bytes(("\n" + "\r\n \r\n".join(path.read_text().splitlines())).encode("utf-8-sig"))
    (tmp_path / RESULTS).write_bytes((tmp_path / RESULTS).read_text().encode("utf-8-sig"))
    assert main(["analyze", str(tmp_path)]) == code


def test_missing_program_is_named_before_the_run_starts(tmp_path, monkeypatch, capsys):
    def start(self):
        raise NotImplementedError

    for program in ("unshare", "nsenter", "ip", "tc"):
        (tmp_path / program).touch(mode=0o755)
    monkeypatch.setenv("PATH", str(tmp_path))
    monkeypatch.setattr(_Run, "_start", start)
    monkeypatch.setattr("jepsen_tests.__main__.run_matrix", lambda *arguments: True)
    message = "not on the PATH: nft (on Debian: apt-get install nftables)"
    with pytest.raises(NotImplementedError):
        main(["run", "--workload", "register", "--nemesis", "partition", "--folder", str(tmp_path / "run")])
    assert f"skipping partition, so this run cannot be VALID: {message}" in capsys.readouterr().out
    main(["matrix"])
    assert message in capsys.readouterr().err
