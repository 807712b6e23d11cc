"""The model of a plain register, for any store, and the translation of its values into numbers.

Invariants:
  1. Two values get the same number exactly if they are equal. If that cannot be established by hashing, the
     history is not translated, and the general search compares its values with `==`.
"""

from collections.abc import Collection, Hashable, Iterable
from dataclasses import dataclass
from typing import Any, Final, TypeAlias

from raftcoord.testing.linearizability.history import UNKNOWN, History

# What an operation does: the value that it must find, the value that it must not find, and the value that it
# writes. Each is a value's number, or None.
Effect: TypeAlias = tuple[int | None, int | None, int | None]
INITIAL: Final = 0  # the number of the initial value
NO_EFFECT: Final[Effect] = (None, None, None)
_SCALARS: Final = frozenset({int, str, bytes, bool, type(None)})


@dataclass(frozen=True, slots=True)
class Read:
    """Read a register. The output is its value."""


@dataclass(frozen=True, slots=True)
class Write:
    """Write a register. Any output other than UNKNOWN means success."""

    value: Any


@dataclass(frozen=True, slots=True)
class CompareAndSet:
    """`compare_and_set(expected, value)` -> bool; `expected` may be UNSET."""

    expected: Any
    value: Any


@dataclass(frozen=True, slots=True)
class _Value:
    """The state of a `Register`. It is hashable even if the value is a list or dict."""

    value: Any

    def __hash__(self) -> int:
        return hash(self.value) if isinstance(self.value, int | float | str | bytes) else 0

    def __repr__(self) -> str:
        return repr(self.value)


class Register:
    """The model of one value, which starts as `initial`. Inputs are `Read`, `Write` and `CompareAndSet`."""

    def __init__(self, initial: Any = None) -> None:
        self._initial = initial

    def initial(self) -> Hashable:
        return _Value(self._initial)

    def step(self, state: Any, operation_input: Any, output: Any) -> Iterable[Hashable]:
        match operation_input:
            case Read():
                return (state,) if output is UNKNOWN or output == state.value else ()
            case Write(value):
                return (_Value(value),)
            case CompareAndSet(expected, value):
                holds = state.value == expected
                return (_Value(value) if holds else state,) if output in (UNKNOWN, holds) else ()
        raise ValueError(f"Register cannot check {operation_input!r}: record Read(), Write or CompareAndSet")


def number_values(register: Register, history: History) -> list[Effect] | None:
    """Return the effect of each operation, or None if the history cannot be translated (invariant 1)."""
    numbers: dict[Hashable, int] = {}

    def number(value: Any) -> int:
        return numbers.setdefault(value if type(value) in _SCALARS else frozen(value), len(numbers))

    effects: list[Effect] = []
    try:
        number(register._initial)
        for operation in history.operations:
            call, output = operation.input, operation.output
            if type(call) is Read:
                effects.append(NO_EFFECT if output is UNKNOWN else (number(output), None, None))
            elif type(call) is Write:
                effects.append((None, None, number(call.value)))
            elif type(call) is not CompareAndSet or output not in (UNKNOWN, True, False):
                return None
            elif output:  # an unknown outcome matters only if it is a success
                effects.append((number(call.expected), None, number(call.value)))
            else:
                effects.append((None, number(call.expected), None))
    except TypeError, RecursionError:
        return None
    return effects


def frozen(value: Any) -> Hashable:
    """Return a hashable stand-in that compares as `value` does. Raises TypeError if there is none."""
    equality: object = type(value).__eq__
    if equality is tuple.__eq__ or equality is list.__eq__:
        return (equality, *map(frozen, value))
    if equality is dict.__eq__:
        return (equality, frozenset((key, frozen(item)) for key, item in value.items()))
    if equality is set.__eq__ or equality is frozenset.__eq__:
        return frozenset(value)
    if equality is bytearray.__eq__:
        return bytes(value)
    # Another collection, such as a frozen dict, may equal a built-in collection. NaN does not equal itself.
    if (isinstance(value, Collection) and not isinstance(value, str | bytes)) or value != value:
        raise TypeError("the value can only be compared with ==")
    hashable: Hashable = value
    return hashable
