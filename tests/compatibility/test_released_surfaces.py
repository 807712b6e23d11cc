"""The current code keeps the public interfaces of the latest release."""

import re

import click
import msgspec
import pytest

from jepsen_tests.releases import LATEST, PREVIOUS, PUBLISHED
from tests.compatibility import replica_contract
from tests.compatibility.cli_contract import SCRIPT, TOKEN_SCRIPT, printed_keys
from tests.compatibility.client_signatures import go_signatures, signatures, typescript_signatures
from tests.compatibility.public_surface import (
    LISTED,
    ROOT,
    command_facts,
    go_facts,
    python_facts,
    typescript_facts,
)
from tests.compatibility.record_release import run_recorder
from tests.compatibility.release_records import ACCEPTED, breaks, matches, read_interface


@pytest.fixture(scope="module")
def current():
    """The surface comes from a subprocess, because importing the integrations patches their libraries."""
    return msgspec.msgpack.decode(run_recorder(ROOT, "surface.json"))


def assert_unchanged(record, current):
    if found := breaks(LATEST, read_interface(record), current):
        pytest.fail("\n".join([*found, 'See "Compatibility" in CONTRIBUTING.md.']), pytrace=False)


def test_released_surface_is_unchanged(current):
    assert_unchanged("surface", current)


def test_released_client_signatures_are_unchanged():
    assert_unchanged("signatures", signatures())


def test_released_requests_files_choices_labels_and_status_keys_are_unchanged():
    assert_unchanged("replica", replica_contract.contract())


@pytest.mark.slow
def test_released_exit_codes_and_json_keys_are_unchanged():
    contract = msgspec.msgpack.decode(run_recorder(ROOT, "cli.json"))
    assert_unchanged("cli", contract)
    lines = filter(None, (SCRIPT + TOKEN_SCRIPT).splitlines())
    assert not [line for line in lines if f"{line}: exit code" not in contract], "usage errors"


def test_cli_keys_come_from_json_lines_and_indented_documents():
    assert printed_keys('[text]\n{"a": 1}\n[\n {"b": {"c": 2}}\n]') == {".a", "[].b", "[].b.c"}


def test_no_accepted_difference_waives_golden_file():
    ids = [each for entry in ACCEPTED.get("test", []) for each in entry["ids"]]
    assert not matches("tests/integration/test_cli_snapshots.py", ids)
    assert not matches("tests/integration/test_cli_snapshots.py::test_cli_output_matches_golden_file", ids)
    assert not [each for each in ids if each.startswith("cli.txt") and not re.search(r" => .*[^*]", each)]
    assert not matches("cli.txt::$ raftcoord any => line", ids)


def test_every_text_pattern_finds_names(current):
    assert current["setting --listen default"] == "127.0.0.1:7400"
    assert not [kind for kind, *_ in LISTED if not any(key.startswith(f"{kind} ") for key in current)]


def test_every_accepted_difference_has_one_reason():
    for entries in ACCEPTED.values():
        for entry in entries:
            assert sum(bool(entry.get(reason)) for reason in ("corrects", "internal", "breaks")) == 1, entry
            assert "breaks" not in entry or entry["releases"] == [PREVIOUS], entry
            assert set(entry["releases"]) <= set(PUBLISHED), entry


@pytest.mark.parametrize(
    ("method", "is_break"),
    [
        pytest.param(lambda self, a, b=1, c=2: 0, False, id="new optional"),
        pytest.param(lambda self, a=0, b=1: 0, False, id="now optional"),
        pytest.param(lambda self, a, b=1, *, c: 0, True, id="new required"),
        pytest.param(lambda self, a, c=2, b=1: 0, True, id="moved"),
        pytest.param(lambda self, a, *, b=1: 0, True, id="keyword only"),
        pytest.param(lambda self, a, c=1: 0, True, id="renamed"),
        pytest.param(lambda self, a, b=2: 0, True, id="default"),
        pytest.param(property(), True, id="property"),
    ],
)
def test_surface_tells_python_breaks_from_additions(method, is_break):
    def facts(put):
        return dict(python_facts("Queue", type("Queue", (), {"put": put, "__module__": "raftcoord"})))

    assert bool(breaks(LATEST, facts(lambda self, a, b=1: 0), facts(method))) == is_break


@pytest.mark.parametrize(
    ("option", "is_break"),
    [
        pytest.param(click.Option(["--ttl", "-t"]), False, id="synonym"),
        pytest.param(click.Option(["--expiry"]), True, id="renamed"),
        pytest.param(click.Option(["--ttl"], is_flag=True), True, id="flag"),
        pytest.param(click.Option(["--ttl"], required=True), True, id="required"),
    ],
)
def test_surface_tells_cli_breaks_from_additions(option, is_break):
    def facts(option):
        return dict(command_facts("cli", click.Group(commands=[click.Command("set", params=[option])])))

    assert bool(breaks(LATEST, facts(click.Option(["--ttl"])), facts(option))) == is_break


GO = """
const (
\tErrHeld Code = "held"
\terrWaiting Code = "waiting"
)
type Item[T any] struct {
\tValue T
\tlease string
}
func (q *Queue[T]) Move(
\tfrom, to string, each func(a, b int),
) (moved bool, err error) {
"""
TYPESCRIPT = """
class Base {
  get signal(): AbortSignal {}
}
export class Queue<T> extends Base {
  /** @internal */
  isSettled = false;
  constructor(
    private readonly transport: Transport,
    readonly name: string,
  ) {}
  async put(value: T): Promise<void> {}
  async *watch(): AsyncGenerator<T> {}
  async take(count = 1, { waitMs }: { waitMs?: number } & Abortable = {}): Promise<T[]> {}
  #write(): void {}
}
"""


@pytest.mark.parametrize("name", ["ErrHeld", '"held"', "Value", "signal", "name", "put", "watch"])
def test_surface_notices_renamed_client_member(name):
    assert renaming_breaks_clients(name)


@pytest.mark.parametrize("name", ["errWaiting", "lease", "Base", "isSettled", "transport", "write"])
def test_surface_ignores_renamed_client_internals(name):
    assert not renaming_breaks_clients(name)


def renaming_breaks_clients(name):
    def facts(go, typescript):
        return dict([*go_facts(go), *typescript_facts(typescript, ["Queue"])])

    renamed = (source.replace(name, f"{name}2") for source in (GO, TYPESCRIPT))
    return breaks(LATEST, facts(GO, TYPESCRIPT), facts(*renamed))


@pytest.mark.parametrize(
    ("old", "new", "is_break"),
    [
        ("Value T", "Value *T", True),
        ("to string", "to []byte", True),
        ("moved bool, ", "", True),
        ("from, to", "source string, target", False),
        ("name: string", "name: symbol", True),
        ("value: T", "value: T[]", True),
        ("value: T", "value: T, key: string", True),
        ("value: T", "item: T | null, key?: string", False),
        ("count = 1", "count = 2", True),
        ("Promise<T[]>", "Promise<T>", True),
        ("waitMs?: number", "waitMs?: number; key: string", True),
        ("waitMs?: number", "waitMs?: number; key?: string", False),
    ],
)
def test_signatures_tell_client_breaks_from_additions(old, new, is_break):
    def facts(go, typescript):
        return dict([*go_signatures(go), *typescript_signatures(typescript, ["Queue"])])

    assert old in GO + TYPESCRIPT
    changed = facts(GO.replace(old, new), TYPESCRIPT.replace(old, new))
    assert bool(breaks(LATEST, facts(GO, TYPESCRIPT), changed)) == is_break
