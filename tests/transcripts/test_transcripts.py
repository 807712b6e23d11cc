"""Every transcript replays as written, even if the machine is restored from a snapshot before each
command.
"""

import difflib
from pathlib import Path

import pytest

from raftcoord.objects.kinds import KINDS
from tests.transcripts.notation import Player

_DIRECTORY = Path(__file__).parent
_TRANSCRIPTS = sorted(_DIRECTORY.glob("*.txt"))


def _difference(written: str, happened: str) -> str:
    lines = difflib.unified_diff(written.splitlines(), happened.splitlines(), "written", "happened", n=6)
    return "\n".join(lines)


def test_every_object_kind_has_transcript() -> None:
    kinds = {kind.name for kind in KINDS}
    assert {path.stem for path in _TRANSCRIPTS} >= kinds | {"session"}


@pytest.mark.parametrize("path", _TRANSCRIPTS, ids=lambda path: path.stem)
def test_state_machine_replay_matches_transcript(path: Path, rewrite: bool) -> None:
    written = path.read_text()
    happened = Player(restore_always=False).play(written)
    if rewrite:
        path.write_text(happened)
        return
    assert happened == written, _difference(written, happened)


@pytest.mark.parametrize("path", _TRANSCRIPTS, ids=lambda path: path.stem)
def test_transcript_is_unchanged_by_snapshot_restore_before_each_command(path: Path) -> None:
    written = path.read_text()
    happened = Player(restore_always=True).play(written)
    assert happened == Player(restore_always=False).play(written), _difference(written, happened)


def test_transcript_diff_detects_wrong_response() -> None:
    written = "s1 open\n    OK\ns1#1 variable set x 1\n    UNSET\n"
    happened = Player(restore_always=False).play(written)
    assert "-    UNSET" in _difference(written, happened)
