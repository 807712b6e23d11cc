"""Hypothesis example counts: the full count with `--hypothesis-profile=thorough`, otherwise a tenth.

`--hypothesis-profile=exhaustive` tries ten times the full count. `tests/conftest.py` registers the profiles.
"""

from typing import Final

from hypothesis import settings

PERCENT: Final = settings().max_examples


def examples(thorough: int) -> int:
    """Scale the example count of a thorough run to the active profile."""
    return max(thorough * PERCENT // 100, 1)
