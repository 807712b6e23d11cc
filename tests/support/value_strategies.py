"""Hypothesis strategies for stored values and for arbitrary encoded input."""

import datetime
from typing import Any

import msgpack
from hypothesis import settings
from hypothesis import strategies as st

INTS = st.integers(-(2**63), 2**64 - 1)
TEXT = st.text(st.characters(exclude_categories=["Cs"]), max_size=20)
KEYS = st.none() | st.booleans() | INTS | st.floats(allow_nan=False) | TEXT | st.binary(max_size=20)
FIXED_OFFSETS = st.builds(
    datetime.timezone,
    st.timedeltas(min_value=datetime.timedelta(hours=-23), max_value=datetime.timedelta(hours=23)).filter(
        lambda offset: not offset or abs(offset) >= datetime.timedelta(seconds=1)
    ),
)
SCALARS = (
    KEYS
    | st.datetimes(timezones=st.none() | FIXED_OFFSETS)
    | st.builds(lambda moment, fold: moment.replace(fold=fold), st.datetimes(), st.sampled_from([0, 1]))
    | st.timedeltas()
    | st.uuids()
    | st.decimals().filter(lambda value: not value.is_snan())
    | st.dates()
    | st.times(timezones=st.none() | FIXED_OFFSETS)
)
HASHABLE: st.SearchStrategy[Any] = st.recursive(
    SCALARS,
    lambda inner: st.lists(inner, max_size=3).map(tuple) | st.frozensets(inner, max_size=3),
    max_leaves=5,
)
VALUES: st.SearchStrategy[Any] = st.recursive(
    SCALARS,
    lambda inner: (
        st.lists(inner, max_size=4)
        | st.lists(inner, max_size=4).map(tuple)
        | st.dictionaries(KEYS, inner, max_size=4)
        | st.sets(HASHABLE, max_size=4)
        | st.frozensets(HASHABLE, max_size=4)
    ),
    max_leaves=20,
)
PLAIN = st.recursive(
    st.none() | st.booleans() | INTS | st.floats() | TEXT | st.binary(max_size=20),
    lambda inner: st.lists(inner, max_size=4) | st.dictionaries(TEXT | INTS, inner, max_size=4),
    max_leaves=20,
)
no_deadline = settings(deadline=None)  # a slow example on a busy machine is not a failure


def extended(code: int, data: bytes) -> bytes:
    return msgpack.packb([msgpack.ExtType(code, data)])


BLOBS = st.binary(max_size=200) | st.recursive(
    PLAIN.map(msgpack.packb), lambda inner: st.builds(extended, st.integers(0, 10), inner), max_leaves=3
)
