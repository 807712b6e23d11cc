"""The rule for a data folder has an answer to everything, and never lets an old promise be broken."""

from __future__ import annotations

from itertools import combinations

import pytest

from raftcoord.storage.eligibility import Fact, Found, Step

TROUBLES = (*(Fact.DAMAGED, Fact.OLDER, Fact.REMOVED, Fact.DIFFERS, Fact.EXPECTED, Fact.COPIED, Fact.ASTRAY),)
OTHERS = [fact for fact in Fact if fact not in TROUBLES]


def steps(facts: Fact) -> list[Step]:
    found = Found(facts=facts, name="a", path="/my data", address="h:1", others="b", join=("h:2",))
    return [step for step, _ in found.what_follows()]


def all_of(trouble: Fact) -> list[Fact]:
    """Return each set of facts with this trouble."""
    sets = (chosen for size in range(len(OTHERS) + 1) for chosen in combinations(OTHERS, size))
    return [Fact(sum(fact.value for fact in (trouble, *chosen))) for chosen in sets]


@pytest.mark.parametrize("trouble", TROUBLES)
def test_there_is_an_answer_to_all_that_can_be_found(trouble: Fact) -> None:
    assert all(map(steps, all_of(trouble)))


def test_a_damaged_replica_goes_on_only_with_what_it_has_promised() -> None:
    for facts in all_of(Fact.DAMAGED):
        step = steps(facts)[0]
        if step is Step.SET_ASIDE:
            assert Fact.IS_MOVING in facts or Fact.REACH_KNOWN in facts
        elif step is Step.ACCEPT_LOSS:
            assert Fact.FEW_VOTERS | Fact.END_LOST in facts
        else:
            assert step in (Step.JOIN_ANEW, Step.STOP)
        assert Fact.HEALS in facts or step is Step.STOP


def test_an_older_folder_never_goes_on_with_its_identity_unless_damage_explains_it() -> None:
    for facts in all_of(Fact.OLDER):
        assert (steps(facts)[0] is Step.GO_ON) == (Fact.CATCHES_UP in facts)


def test_advice_can_be_typed() -> None:
    found = Found(facts=Fact.DAMAGED | Fact.FEW_VOTERS, name="a", path="/my data", address="h:1")
    assert found.advice.endswith("raftcoord recover --data-dir '/my data'")


@pytest.mark.parametrize("trouble", [Fact.REMOVED, Fact.DIFFERS, Fact.ASTRAY])
def test_nothing_lets_a_replica_go_on_that_must_stop(trouble: Fact) -> None:
    ends = {step for facts in all_of(trouble) for step in steps(facts)}
    assert ends <= {Step.STOP, Step.STOP_FOR_GOOD, Step.STAY_OUT}
