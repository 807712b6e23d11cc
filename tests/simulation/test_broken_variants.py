"""The simulation catches every broken variant, and the harness accepts nothing less as a catch."""

from collections.abc import Iterator
from contextlib import contextmanager, suppress
from pathlib import Path
from typing import Any

import pytest
from msgspec.structs import replace

from raftcoord.client.core import Core
from raftcoord.server.replica import ReplicaServer
from simulator.scenarios.generate import PROFILES
from simulator.simulation import simulate
from tests.simulation import catches, record_variants
from tests.simulation.broken import VARIANTS, Variant, patched
from tests.simulation.catches import Catch, StalePatchError, candidates, load, search
from tests.simulation.small_scenarios import calling

pytestmark = pytest.mark.slow

LOCKING = calling(("rlock", "l1"), ("rlock", "l1"))
RLOCK_BUG = VARIANTS["rlock_freed_by_inner_release"]  # violates "locks" in LOCKING


@pytest.mark.parametrize("name", VARIANTS)
@pytest.mark.sampled
def test_simulation_catches_each_broken_variant(name: str) -> None:
    command = f"make record-variants RECORD_ARGS={name}"
    catch = load(name)
    assert catch is not None, f"{name} has no stored scenario; run `{command}`"
    found = search(VARIANTS[name], candidates(catch), catch.invariant)
    assert found, f"{name} no longer violates {catch.invariant!r}; fix the checker, or see `{command}`"


def test_violation_of_another_invariant_is_not_a_catch() -> None:
    assert search(RLOCK_BUG, [LOCKING], "locks")
    assert not search(RLOCK_BUG, [LOCKING], "liveness")


def test_scenario_that_fails_without_the_variant_is_rejected() -> None:
    with (
        RLOCK_BUG.apply(),
        pytest.raises(AssertionError, match="fails without rlock_freed_by_inner_release too"),
    ):
        search(RLOCK_BUG, [LOCKING], "locks")


@pytest.mark.parametrize(
    "forget",
    [lambda self: None, lambda self, key: self._renamed, lambda self, key: dict([(1, 2, 3)])],
    ids=["signature", "attribute", "unpacking"],
)
def test_error_in_stale_patch_is_not_a_catch_even_if_it_is_handled(forget: Any) -> None:
    # Only errors in the files of the variants count.
    forget.__code__ = forget.__code__.replace(co_filename=patched.__code__.co_filename)

    @contextmanager
    def stale() -> Iterator[None]:
        with patched(Core, forget=forget):
            patch = Core.forget

            def handling(core: Core, key: Any) -> None:
                with suppress(Exception):
                    patch(core, key)

            with patched(Core, forget=handling):
                yield

    with pytest.raises(StalePatchError, match="no longer fits"):
        search(Variant("stale", "", stale), [LOCKING], "locks")


def test_replica_stopped_by_outdated_return_type_is_not_a_catch() -> None:
    stale = Variant("stale", "", lambda: patched(ReplicaServer, start=lambda self: None))
    with stale.apply():
        assert "TypeError" in simulate(LOCKING).violation.text
    assert not search(stale, [LOCKING], "no needless stop")


def test_recording_replaces_a_scenario_that_no_longer_catches_its_variant(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(catches, "DIRECTORY", tmp_path)
    monkeypatch.setattr(catches, "RESEEDS", 1)
    monkeypatch.setitem(PROFILES, "locking", lambda seed: replace(LOCKING, seed=seed))
    catches.store(
        RLOCK_BUG.name, Catch(invariant="locks", profile="locking", scenario=calling(("set", "v1")))
    )
    assert record_variants.main([RLOCK_BUG.name]) == 0
    scenario = load(RLOCK_BUG.name).scenario
    assert scenario.clients[0].threads == (LOCKING.clients[0].threads[0][:1],)
    assert search(RLOCK_BUG, [scenario], "locks")


def test_recorder_traces_the_stored_scenario(capsys: pytest.CaptureFixture[str]) -> None:
    assert record_variants.main(["barrier_wait_returns_at_once", "--trace"]) == 0
    *events, violation, _ = capsys.readouterr().out.splitlines()
    assert any("barrier_wait" in event for event in events)
    assert "left before 2 parties had arrived" in violation
