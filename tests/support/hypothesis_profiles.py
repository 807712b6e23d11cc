"""How many random examples a test tries: all of them with `--hypothesis-profile=thorough`, else a tenth.

`tests/conftest.py` has both profiles.
"""

from __future__ import annotations

from typing import Final

from hypothesis import settings

PERCENT: Final = settings().max_examples


def examples(thorough: int) -> int:
    """Return the number for the profile in force, given that for a thorough run."""
    return max(thorough * PERCENT // 100, 1)
