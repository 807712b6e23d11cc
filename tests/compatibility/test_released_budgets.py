"""The state machine keeps the constants and budgets of every published release."""

import sys

import msgspec
import pytest

from jepsen_tests.releases import ROOT
from raftcoord.machine import Machine
from raftcoord.objects.kinds import KINDS
from raftcoord.protocol.versions import THIS_RELEASE
from tests.compatibility.budget_logs import first_difference, logs
from tests.compatibility.frozen_constants import plain_text
from tests.compatibility.frozen_schema import operations
from tests.compatibility.record_release import releases_with, run_recorder
from tests.compatibility.release_records import breaks, read_facts, read_packed

ADVICE = (
    "Replicas of different releases would diverge, so this needs a new cluster version: see "
    '"Changing a released operation" in tests/compatibility/README.md.'
)
RELEASES = releases_with("budgets.msgpack.xz")


@pytest.fixture(scope="module")
def recorded():
    return read_packed(RELEASES[0], "budgets")


@pytest.fixture(scope="module")
def constants():
    return msgspec.msgpack.decode(run_recorder(ROOT, "constants.json"))


def test_released_constants_are_unchanged(constants):
    releases = releases_with("constants.json")
    if found := [
        line for each in releases for line in breaks(each, read_facts(each, "constants"), constants)
    ]:
        exception = (
            "If it was only renamed, or affects no result, add it to tests/compatibility/accepted.toml."
        )
        pytest.fail("\n".join([*found, ADVICE, exception]), pytrace=False)


def test_no_constant_of_a_kind_or_of_the_machine_is_missed(constants):
    """The recorder reads assignments in the source. Here the names come from the loaded modules."""
    modules = [module for name, module in sys.modules.items() if name.startswith("raftcoord.machine.")]
    modules += [sys.modules[each.__module__] for each in (*operations().values(), *KINDS)]
    numbers = {
        name.lstrip("_")
        for module in modules
        for name, value in vars(module).items()
        if name.isupper() and type(value) is int
    }
    found = {key.split()[2] for key in constants}
    assert {"SERVED_PER_BATCH_MAX", "CLAIMED_MAX"} <= numbers <= found


def test_constant_text_ignores_the_order_of_sets_only():
    assert plain_text(frozenset({"a", "b"})) == plain_text({"b", "a"}) == "('a', 'b')"
    assert plain_text((1, [2])) != plain_text(([2], 1))
    assert plain_text((1, object())) is None


@pytest.mark.parametrize("is_thorough", [False, pytest.param(True, marks=pytest.mark.slow)])
@pytest.mark.parametrize("release", RELEASES)
def test_logs_beyond_each_budget_replay_to_same_results_and_snapshots(release, is_thorough):
    """The thorough run adds older cluster versions, and restarts from a snapshot after each entry."""
    for name, log in read_packed(release, "budgets").items():
        if (is_thorough or " at version " not in name) and (
            difference := first_difference(log, restores=is_thorough)
        ):
            pytest.fail(f"log {name!r} of {release}, {difference}\n{ADVICE}", pytrace=False)


@pytest.mark.slow
@pytest.mark.parametrize(
    ("constant", "value"),
    [
        ("machine.serving.SERVED_PER_BATCH_MAX", 1999),
        ("machine.serving._TURNS_PER_BATCH", 5),
        ("machine.serving.SERVING_BUDGET_SINCE", 6),
        ("machine.context.BYTES_PER_ITEM", 4096),
        ("machine.expiry.FAIR_EXPIRY_SINCE", 6),
        ("machine.expiry.FAIR_EXPIRY_SINCE", 8),
        ("machine.machine.EXPIRIES_PER_BATCH_MAX", 9999),
        ("machine.session_cleanup.RELEASED_PER_BATCH_MAX", 999),
        ("machine.session_cleanup._NAMES_PER_WAIT", 33),
        ("objects.queue.replica.serving._LOANED_PER_ITEM", 5),
    ],
)
def test_replay_notices_changed_budget(recorded, monkeypatch, constant, value):
    monkeypatch.setattr(f"raftcoord.{constant}", value)
    assert any(map(first_difference, recorded.values()))


@pytest.mark.slow
def test_current_code_can_be_recorded_and_defers_every_kind_that_can_wait():
    deferred = set()
    for log in logs().values():
        machine = Machine(KINDS)
        for entry, _ in log:
            machine.apply_entry(entry)
            if machine.version == THIS_RELEASE.max_version:
                deferred |= {kind.tag for kind, _ in machine._serving.deferred}
    waiting = {
        kind.tag for operation, kind in machine._kind_of.items() if "wait" in operation.__struct_fields__
    }
    assert deferred == waiting - {"schedules"}  # only its own cancellation ends a `Run`
