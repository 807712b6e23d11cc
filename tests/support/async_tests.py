"""A pytest hook that runs async tests on an event loop with virtual time."""

import inspect
from contextlib import AbstractAsyncContextManager, AsyncExitStack

import pytest

from tests.support.autojump_loop import run


@pytest.hookimpl(tryfirst=True)
def pytest_pyfunc_call(pyfuncitem: pytest.Function) -> bool | None:
    """Run an async test, entering fixtures that are async context managers on the same loop."""
    test = pyfuncitem.obj
    if not inspect.iscoroutinefunction(test):
        return None

    async def work() -> None:
        async with AsyncExitStack() as stack:
            arguments = {name: pyfuncitem.funcargs[name] for name in pyfuncitem._fixtureinfo.argnames}
            for name, value in arguments.items():
                if isinstance(value, AbstractAsyncContextManager):
                    arguments[name] = await stack.enter_async_context(value)
            await test(**arguments)

    run(work())
    return True
