"""Static analysis of whether the order of two statements matters."""

import ast

import pytest

from mutation.effects import may_swap

pytestmark = pytest.mark.slow


def swap(text: str) -> bool:
    first, second = ast.parse(text).body
    answer = may_swap(first, second)
    assert may_swap(second, first) == answer
    return answer


@pytest.mark.parametrize(
    "text",
    [
        "topic.stamps.extend([now_ms] * len(values)); topic.next_offset += len(values)",
        "self._waits[wait] = None; self._by_name.clear()",
        "del session.loans[sequence]; queue.items.append(loan.items)",
        "self.a.add(x); self.b = self.c.get(x)",
        "self.name.add(x); self.names.add(x)",
    ],
)
def test_mutation_effect_analysis_finds_independent_statements_swappable(text: str) -> None:
    assert swap(text)


@pytest.mark.parametrize(
    "text",
    [
        "items.append(x); count = len(items)",
        "self.a.append(x); self.a.append(y)",
        "self.a.clear(); self.b = self.a.first",
        "self.a = x; self.b.append(self)",
        "self.a.b.clear(); self.a = c",
        "self.items[key] = x; key.pop()",
        "self.a.append(x); self.release()",
        "self.a.append(await x); self.b = 1",
        "self.a.append(x); self.b = self.make()",
        "self.a.append(x); make().b = 1",
        "self.a.append(x); self.b.add(lambda: 1)",
        "self.a.append(x, key=1); self.b = 1",
    ],
)
def test_mutation_effect_analysis_keeps_dependent_statements_ordered(text: str) -> None:
    assert not swap(text)
