"""Scenarios: JSON round trips, and generation from a seed."""

import itertools
from collections import Counter

import msgspec
import pytest

from raftcoord.peers import messages as m
from simulator.checked_host import config_of, replica_names
from simulator.faults.failpoints import FAILPOINTS
from simulator.faults.mixed_versions import RELEASE_FAULTS
from simulator.faults.nemesis import ALL_MOMENTS, FAULTS, MESSAGE_MOMENTS
from simulator.kinds import CALLS, EXTRA_CALL_MODULES, THEMES
from simulator.scenarios import generate as tables
from simulator.scenarios import rare_cases
from simulator.scenarios.directed import DIRECTED, directed
from simulator.scenarios.directed_clients import with_one_theme
from simulator.scenarios.generate import generate, generate_mixed
from simulator.scenarios.scenario import (
    ClientPlan,
    Fault,
    Scenario,
    Settings,
    decode,
    encode,
)
from simulator.simulation import validate_scenario
from tests.simulation.small_scenarios import fault, scenario

pytestmark = pytest.mark.slow

SEEDS = 400
ONLY_DIRECTED = {
    "hush",
    "set_clock",
    "break_call",
    "thin_links",
    "cancel_tasks",
    "lose_names",
    "quota",
    "strangers",
}  # faults that occur only in directed scenarios


@pytest.fixture(scope="module")
def scenarios() -> list[Scenario]:
    return [generate_mixed(seed) for seed in range(SEEDS)]


def test_scenario_json_round_trips(scenarios: list[Scenario]) -> None:
    for one in (*scenarios[:50], scenario(fault("crash_at", moment="journal_sync", nth=2, power=True))):
        text = encode(one)
        assert decode(text) == decode(text.decode()) == one
        assert b"\n  " in text  # indented for readability


def test_scenario_saved_with_a_removed_setting_still_loads() -> None:
    saved_by_0_8_0 = b'{"seed": 1, "settings": {"is_saturated": true, "has_http": true}, "clients": []}'
    assert decode(saved_by_0_8_0).settings == Settings(has_http=True)


@pytest.mark.parametrize(
    "text",
    [
        b"",
        b"nonsense",
        b"[1]",
        b"{}",
        b"\xff\xfe",
        "☃",
        b'{"seed": "x", "settings": {}, "clients": []}',
        b'{"seed": 1, "settings": {"replicas": "three"}, "clients": []}',
    ],
)
def test_scenario_decoder_rejects_invalid_input(text: bytes | str) -> None:
    with pytest.raises(ValueError):
        decode(text)


def test_scenario_generation_is_deterministic_and_unique_per_seed(scenarios: list[Scenario]) -> None:
    assert scenarios[:100] == [generate_mixed(seed) for seed in range(100)]
    assert all(one.seed == seed for seed, one in enumerate(scenarios))
    bodies = {encode(one).partition(b",")[2] for one in scenarios}
    assert len(bodies) == SEEDS


def test_scenario_summary_counts_replicas_clients_calls_and_faults(scenarios: list[Scenario]) -> None:
    assert scenario(fault("crash")).summary() == "seed 1: 3 replicas, 2 clients, 40 calls, 1 fault in 1.0 s"
    alone = Scenario(seed=1, settings=Settings(replicas=1), clients=())
    assert alone.summary() == "seed 1: 1 replica, 0 clients, 0 calls, 0 faults in 5.0 s"
    assert all("\n" not in one.summary() for one in scenarios)


def test_generated_scenario_settings_are_valid(scenarios: list[Scenario]) -> None:
    for one in scenarios:
        settings = one.settings
        assert settings.replicas in (1, 3, 5)
        assert len(settings.replica_rates) == settings.replicas
        assert all(0.5 <= rate <= 1.5 for rate in settings.replica_rates)
        assert settings.heartbeat_ms * 3 < settings.election_timeout_ms
        for name in replica_names(settings):
            config_of(name, settings).engine_config()  # raises on invalid settings


def test_fair_clock_scenarios_have_no_fast_or_jumping_replica_clock(scenarios: list[Scenario]) -> None:
    fair = [one for one in scenarios if one.settings.fair_clocks]
    assert 0.5 * SEEDS < len(fair) < SEEDS
    for one in fair:
        assert max(one.settings.replica_rates) <= min(plan.rate for plan in one.clients)
        assert not any(f.kind == "jump_clock" and f.target.startswith("r") for f in one.faults)


def test_generated_client_plans_are_valid(scenarios: list[Scenario]) -> None:
    names = {call.name: theme.names for theme in THEMES for call in theme.calls}
    for one in scenarios:
        assert 1 <= len(one.clients) <= 5
        for plan in one.clients:
            assert plan.ttl_ms >= 500
            assert 1 <= len(plan.threads) <= 3
            for step in itertools.chain(*plan.threads):
                others = [name for theme in THEMES if step.kind in theme.reads for name in theme.names]
                assert step.name in (*names[step.kind], *others)
                assert step.think_ms >= 0
                assert step.count >= 1
                # A blocking call must either complete or be cancelled.
                ends = step.timeout_ms is not None or step.cancel_ms is not None or step.is_patient
                assert ends or not CALLS[step.kind].waits


def _targets(one: Scenario, each: Fault) -> set[str]:
    replicas = {*replica_names(one.settings), "leader", "follower"}
    clients = {f"c{number}" for number in range(1, len(one.clients) + 1)}
    if each.kind in ("cut_client", "fade_client", "kill_client", "pause_client"):
        return clients
    if each.kind == "crash_many":
        return {"minority", "majority", "all"}
    return replicas | {"crash_at": {"anyone"}, "jump_clock": clients, "token": clients | {""}}.get(
        each.kind, set()
    )


def test_generated_faults_are_sorted_and_valid(scenarios: list[Scenario]) -> None:
    for one in scenarios:
        assert [each.at_ms for each in one.faults] == sorted(each.at_ms for each in one.faults)
        for each in one.faults:
            assert 0 < each.at_ms < one.heal_ms
            assert each.last_ms >= 0
            assert each.target in _targets(one, each)
            assert each.options.get("moment", ALL_MOMENTS[0]) in ALL_MOMENTS
            assert each.kind != "fail_disk" or each.options["moment"] in FAILPOINTS


def test_scenario_generator_covers_every_call_and_fault_kind(scenarios: list[Scenario]) -> None:
    faults = [each for one in scenarios for each in one.faults]
    calls = Counter(
        step.kind for one in scenarios for plan in one.clients for step in itertools.chain(*plan.threads)
    )
    assert set(calls) == {call.name for theme in THEMES for call in theme.calls}
    assert {each.kind for each in faults} == set(FAULTS) - ONLY_DIRECTED
    assert {each.options["moment"] for each in faults if each.kind == "crash_at"} == set(ALL_MOMENTS)
    assert {each.options["moment"] for each in faults if each.kind == "fail_disk"} == set(FAILPOINTS)
    assert {each.options["shape"] for each in faults if each.kind == "partition"} == set(tables._SHAPES)
    assert any(not one.faults for one in scenarios)


def test_scenario_generator_varies_number_of_fault_kinds(scenarios: list[Scenario]) -> None:
    kinds = [len({each.kind for each in one.faults}) for one in scenarios if len(one.faults) >= 25]
    assert min(kinds) <= 5 < 10 <= max(kinds)


def test_scenario_generator_balances_basic_and_optional_object_kinds(
    scenarios: list[Scenario],
) -> None:
    calls = Counter(
        step.kind for one in scenarios for plan in one.clients for step in itertools.chain(*plan.threads)
    )
    others = [{call.name for call in theme.calls} for theme in THEMES if not theme.is_basic]
    assert 0.5 < sum(calls[kind] for kinds in others for kind in kinds) / calls.total() < 0.75
    for kinds in others:
        having = sum(
            any(step.kind in kinds for plan in one.clients for step in itertools.chain(*plan.threads))
            for one in scenarios
        )
        assert SEEDS / 10 < having < SEEDS / 2


def _waits_for_deletions(plan: ClientPlan) -> bool:
    kinds = {step.kind for step in itertools.chain(*plan.threads)}
    return kinds == {"set", "delete", "get", "watch"}


def test_some_seeds_add_deletion_watcher_client(
    monkeypatch: pytest.MonkeyPatch, scenarios: list[Scenario]
) -> None:
    having = [one for one in scenarios if _waits_for_deletions(one.clients[-1])]
    assert SEEDS / 30 < len(having) < SEEDS / 8
    monkeypatch.setattr(rare_cases, "WATCHER_SHARE", 0)
    for one in having:
        alone = generate_mixed(one.seed)
        assert alone == msgspec.structs.replace(one, clients=one.clients[:-1])


def test_some_seeds_add_torn_write_faults(monkeypatch: pytest.MonkeyPatch, scenarios: list[Scenario]) -> None:
    monkeypatch.setattr(rare_cases, "TORN_WRITES_SHARE", 0)
    having = 0
    for one in scenarios:
        fewer = generate_mixed(one.seed)
        more = Counter(map(repr, one.faults)) - Counter(map(repr, fewer.faults))
        assert fewer == msgspec.structs.replace(one, faults=fewer.faults)
        assert all("'power': True" in each and "'moment': 'journal_" in each for each in more)
        having += bool(more)
    assert SEEDS / 20 < having < SEEDS / 5


def test_some_seeds_generate_valid_directed_scenarios() -> None:
    small = [seed for seed in range(SEEDS) if directed(seed) or with_one_theme(seed)]
    assert SEEDS / 4 < len(small) < SEEDS / 2
    assert generate(small[0]) != generate_mixed(small[0])
    for make in DIRECTED.values():
        assert make(1) != make(2)
        assert validate_scenario(make(1)) == make(1)
        assert [each.at_ms for each in make(1).faults] == sorted(each.at_ms for each in make(1).faults)


def test_call_fault_and_failpoint_tables_are_consistent() -> None:
    assert len(CALLS) == sum(len(each.calls) for each in THEMES) + sum(
        len(kind.CALLS) for kind in EXTRA_CALL_MODULES
    )
    assert len(THEMES) == len({theme.name for theme in THEMES})
    assert set(CALLS) >= {call for theme in THEMES for call in (*theme.changes, *theme.reads)}
    # Extras that only some seeds have:
    besides = {
        "members",
        "older_folder",
        "twin",
        "begin_again",
        "backup",
        "token",
        "cut_at_own",
        *ONLY_DIRECTED,
        *RELEASE_FAULTS,
    }
    assert set(tables.FAULT_WEIGHTS) == set(FAULTS) - besides
    assert set(FAULTS) >= set(tables._MAKERS) | tables._NEEDS_PEERS
    assert len(tables._MOMENT_WEIGHTS) == len(ALL_MOMENTS) == len(set(ALL_MOMENTS))
    assert set(ALL_MOMENTS) >= tables._RARE_MOMENTS | tables._COMMON_MOMENTS
    assert not tables._RARE_MOMENTS & tables._COMMON_MOMENTS


def test_message_failpoints_cover_all_common_peer_messages() -> None:
    kinds = {moment.removeprefix("send:") for moment in MESSAGE_MOMENTS}
    rare = {m.PING, m.STALE_TERM, m.REPORT, m.BOOTSTRAPPED, m.ADDRESSES, m.REMOVED, m.ROLLED_BACK}
    rare |= {
        m.LOG_REPAIRED,
        m.SNAPSHOT_REFUSED,
        m.BOOT_IDS,
        m.BOOT_ID_STORED,
        m.READ_INDEX,
        m.READ_INDEX_REPLY,
    }
    assert (
        kinds == {m.APPEND, m.APPEND_REPLY, *m._SCHEMAS} - rare
    )  # appends and their replies have no envelope
