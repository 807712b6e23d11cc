"""Async tests run on virtual time, as unit tests do."""

from tests.support.async_tests import pytest_pyfunc_call as pytest_pyfunc_call
