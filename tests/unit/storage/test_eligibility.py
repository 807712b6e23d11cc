"""The recovery policy has an action for every diagnosis, and never lets a replica break an acknowledgment."""

from itertools import combinations

import pytest

from raftcoord.storage.eligibility import Action, Condition, Diagnosis

PROBLEMS = (
    *(
        Condition.CORRUPT,
        Condition.ROLLED_BACK,
        Condition.REMOVED,
        Condition.DIVERGED,
        Condition.EXPECTED_ELSEWHERE,
        Condition.PREDECESSOR_RUNNING,
        Condition.WRONG_CLUSTER,
    ),
)
OTHERS = [fact for fact in Condition if fact not in PROBLEMS]


def steps(facts: Condition) -> list[Action]:
    found = Diagnosis(conditions=facts, name="a", path="/my data", address="h:1", others="b", join=("h:2",))
    return [step for step, _ in found.actions()]


def all_of(trouble: Condition) -> list[Condition]:
    """Return every combination of conditions that includes this problem."""
    sets = (chosen for size in range(len(OTHERS) + 1) for chosen in combinations(OTHERS, size))
    return [Condition(sum(fact.value for fact in (trouble, *chosen))) for chosen in sets]


@pytest.mark.parametrize("trouble", PROBLEMS)
def test_recovery_policy_has_action_for_every_diagnosis(trouble: Condition) -> None:
    assert all(map(steps, all_of(trouble)))


def test_recovery_policy_repairs_corrupt_log_only_with_proven_end() -> None:
    for facts in all_of(Condition.CORRUPT):
        step = steps(facts)[0]
        if step is Action.REPAIR_LOG:
            assert Condition.END_PROVEN in facts
        elif step is Action.ACCEPT_LOSS:
            assert Condition.ALWAYS_ALONE | Condition.TAIL_LOST in facts
        else:
            assert step in (Action.REJOIN, Action.STOP)
        assert Condition.HEAL_ENABLED in facts or step is Action.STOP


def test_recovery_policy_lets_rolled_back_replica_continue_only_while_catching_up() -> None:
    for facts in all_of(Condition.ROLLED_BACK):
        assert (steps(facts)[0] is Action.CONTINUE) == (Condition.CATCHING_UP in facts)


def test_recovery_advice_shell_quotes_data_directory_path() -> None:
    found = Diagnosis(
        conditions=Condition.CORRUPT | Condition.ALWAYS_ALONE, name="a", path="/my data", address="h:1"
    )
    assert found.advice.endswith("raftcoord recover --data-dir '/my data'")


@pytest.mark.parametrize("trouble", [Condition.REMOVED, Condition.DIVERGED, Condition.WRONG_CLUSTER])
def test_recovery_policy_always_stops_removed_diverged_or_foreign_replica(trouble: Condition) -> None:
    ends = {step for facts in all_of(trouble) for step in steps(facts)}
    assert ends <= {Action.STOP, Action.STOP_PERMANENTLY, Action.EXCLUDE}
