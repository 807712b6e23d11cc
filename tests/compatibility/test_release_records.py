"""A release is stored as its differences from the previous release, and is read back whole."""

import json
from pathlib import Path
from typing import Any

import msgspec
import pytest

from jepsen_tests.releases import LATEST, PUBLISHED
from tests.compatibility import record_release, release_records
from tests.compatibility.release_records import read_facts, read_interface, read_packed, write_record


@pytest.fixture(autouse=True)
def records(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> Path:
    monkeypatch.setattr(release_records, "RECORDS", tmp_path)
    return tmp_path


def write(name: str, history: dict[str, Any]) -> None:
    for release, value in history.items():
        write_record(release, name, msgspec.msgpack.encode(value))


def test_record_of_facts_stores_only_differences(records: Path) -> None:
    history = {
        "0.8.0": {},
        "0.9.0": {"kept": "a", "retyped": 1, "dropped": None},
        "0.10.0": {"kept": "a", "retyped": True, "new": 2},
        "0.10.1": {"kept": "a", "retyped": True, "new": 2},
        "0.11.0": {"kept": "a", "dropped": 3},
    }
    write("constants.json", history)
    assert {release: read_facts(release, "constants") for release in history} == history
    assert json.loads((records / "0.10.0/constants.json").read_bytes()) == {
        "removed": ["dropped"],
        "changed": {"retyped": True},
        "added": {"new": 2},
    }
    assert not (records / "0.10.1/constants.json").exists()


def test_packed_record_is_stored_only_if_it_differs_from_previous_release(records: Path) -> None:
    history = {"0.8.0": [1], "0.9.0": [2], "0.10.0": [2], "0.11.0": [1]}
    write("logs.msgpack.xz", history)
    assert {release: read_packed(release, "logs") for release in history} == history
    assert {file.parent.name for file in records.glob("*/*.xz")} == {"0.8.0", "0.9.0", "0.11.0"}


@pytest.mark.parametrize("release", ["0.2.0", "0.3.0"])
def test_missing_record_is_not_taken_from_previous_release(release: str) -> None:
    write("constants.json", {"0.1.0": {"a": 1}})
    write("schema.json", {"0.1.0": {"a": 1}, "0.2.0": {"a": 1}})
    with pytest.raises(FileNotFoundError, match="make record-release"):
        read_facts(release, "constants")


@pytest.mark.parametrize("release", ["0.1.1", "0.2.0"])
def test_record_cannot_change_what_recorded_release_expands_to(release: str) -> None:
    write("constants.json", {"0.1.0": {"a": 1}, "0.2.0": {"a": 1}})
    with pytest.raises(ValueError, match=r"0\.2\.0 has it"):
        write("constants.json", {release: {"a": 2}})
    assert read_facts("0.2.0", "constants") == {"a": 1}


def test_recording_replaces_interfaces_of_earlier_release(tmp_path, monkeypatch) -> None:
    (earlier := tmp_path / "interfaces" / list(PUBLISHED)[-2]).mkdir(parents=True)
    (earlier / "cli.json").write_text('{"gone": 1}')
    for module in (release_records, record_release):
        monkeypatch.setattr(module, "INTERFACES", earlier.parent)
    monkeypatch.setattr(record_release, "record", lambda *which: msgspec.msgpack.encode({"of": which}))
    with pytest.raises(FileNotFoundError, match="make record-release"):
        read_interface("cli")
    record_release.main()
    assert [each.name for each in earlier.parent.iterdir()] == [LATEST]
    assert read_interface("cli") == {"of": [LATEST, "cli.json"]}
    assert read_interface("reads") == {"of": [LATEST, "reads.msgpack.xz"]}
    assert read_packed("0.1.0", "data") == {"of": ["0.1.0", "data.msgpack.xz"]}
