"""The rule for a data folder has an answer to everything, and never lets an old promise be broken."""

from __future__ import annotations

from itertools import combinations

import pytest

from raftcoord.storage.eligibility import Action, Condition, Diagnosis

TROUBLES = (
    *(
        Condition.DAMAGED,
        Condition.OLDER,
        Condition.REMOVED,
        Condition.DIFFERS,
        Condition.EXPECTED,
        Condition.COPIED,
        Condition.ASTRAY,
    ),
)
OTHERS = [fact for fact in Condition if fact not in TROUBLES]


def steps(facts: Condition) -> list[Action]:
    found = Diagnosis(facts=facts, name="a", path="/my data", address="h:1", others="b", join=("h:2",))
    return [step for step, _ in found.what_follows()]


def all_of(trouble: Condition) -> list[Condition]:
    """Return each set of facts with this trouble."""
    sets = (chosen for size in range(len(OTHERS) + 1) for chosen in combinations(OTHERS, size))
    return [Condition(sum(fact.value for fact in (trouble, *chosen))) for chosen in sets]


@pytest.mark.parametrize("trouble", TROUBLES)
def test_there_is_an_answer_to_all_that_can_be_found(trouble: Condition) -> None:
    assert all(map(steps, all_of(trouble)))


def test_a_damaged_replica_goes_on_only_with_what_it_has_promised() -> None:
    for facts in all_of(Condition.DAMAGED):
        step = steps(facts)[0]
        if step is Action.SET_ASIDE:
            assert Condition.IS_MOVING in facts or Condition.REACH_KNOWN in facts
        elif step is Action.ACCEPT_LOSS:
            assert Condition.FEW_VOTERS | Condition.END_LOST in facts
        else:
            assert step in (Action.JOIN_ANEW, Action.STOP)
        assert Condition.HEALS in facts or step is Action.STOP


def test_an_older_folder_never_goes_on_with_its_identity_unless_damage_explains_it() -> None:
    for facts in all_of(Condition.OLDER):
        assert (steps(facts)[0] is Action.GO_ON) == (Condition.CATCHES_UP in facts)


def test_advice_can_be_typed() -> None:
    found = Diagnosis(
        facts=Condition.DAMAGED | Condition.FEW_VOTERS, name="a", path="/my data", address="h:1"
    )
    assert found.advice.endswith("raftcoord recover --data-dir '/my data'")


@pytest.mark.parametrize("trouble", [Condition.REMOVED, Condition.DIFFERS, Condition.ASTRAY])
def test_nothing_lets_a_replica_go_on_that_must_stop(trouble: Condition) -> None:
    ends = {step for facts in all_of(trouble) for step in steps(facts)}
    assert ends <= {Action.STOP, Action.STOP_FOR_GOOD, Action.STAY_OUT}
