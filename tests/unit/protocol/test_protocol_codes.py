"""Status code tables are complete and unique, and map each error to the right exception."""

import pytest

from raftcoord.protocol import errors
from raftcoord.protocol.errors import (
    EXCEPTION_BY_CODE,
    BadRequest,
    Code,
    Indeterminate,
    NotApplied,
    RaftcoordError,
    Rejected,
    exception_for,
)

NOT_ERRORS = {Code.OK, Code.WAITING, Code.READ_AGAIN}


def test_status_codes_are_unique_and_fit_one_byte() -> None:
    assert len(Code.__members__) == len(set(Code))  # no aliases
    assert all(0 <= number < 256 for number in Code)


def test_only_error_status_codes_map_to_exceptions() -> None:
    assert set(EXCEPTION_BY_CODE) == set(Code) - NOT_ERRORS


@pytest.mark.parametrize("code", sorted(set(Code) - NOT_ERRORS), ids=lambda code: code.name)
def test_exception_for_status_code_carries_message(code: Code) -> None:
    error = exception_for(int(code), "what happened")
    assert type(error) is EXCEPTION_BY_CODE[code]
    assert str(error) == "what happened"


def test_every_error_is_exactly_one_of_not_applied_indeterminate_rejected() -> None:
    roots = {RaftcoordError, NotApplied, Indeterminate, Rejected}
    kinds = {
        kind
        for kind in vars(errors).values()
        if isinstance(kind, type) and issubclass(kind, RaftcoordError) and kind not in roots
    }
    assert set(EXCEPTION_BY_CODE.values()) <= kinds
    for kind in kinds:
        assert sum(issubclass(kind, root) for root in (NotApplied, Indeterminate, Rejected)) == 1, kind


@pytest.mark.parametrize("code", [-1, 9, 1000, 2**70, *NOT_ERRORS])
def test_unknown_status_code_maps_to_bad_request(code: int) -> None:
    error = exception_for(code, "text")
    assert type(error) is BadRequest
    assert str(error) == f"unknown status {code}: text"
