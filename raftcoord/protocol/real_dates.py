"""The standard `datetime` and `date` classes, also while a test has replaced them, as freezegun does.

Use them in any table or constant: a replacement that is captured at import outlives the test.
"""

import datetime
from typing import Any, Final


def _standard_base(kind: type) -> Any:
    """Return the standard class. If this module loads under a frozen clock, `kind` is a subclass of it."""
    return next(base for base in kind.__mro__ if base.__module__ == "datetime")


class Real:
    """Holds the classes, because freezegun also replaces every module attribute that refers to them."""

    DATETIME: Final[type[datetime.datetime]] = _standard_base(datetime.datetime)
    DATE: Final[type[datetime.date]] = _standard_base(datetime.date)
