"""The exception that ends a simulation run when an invariant is violated."""


class Violation(Exception):
    """An invariant was violated. `invariant` is its name in `simulator/checks/invariants.py`."""

    def __init__(self, invariant: str, text: str) -> None:
        super().__init__(f"{invariant}: {text}")
        self.invariant = invariant
        self.text = text

    def __reduce__(self) -> tuple[type[Violation], tuple[str, str]]:
        return Violation, (self.invariant, self.text)
