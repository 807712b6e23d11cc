"""Which calls block on an event loop that has no Dask client. `test_dask_kernel.py` uses a real kernel."""

import ast
import asyncio
import linecache
import types

import pytest

from raftcoord.dask import call_site, settings

AWAITED = (
    "await v.get()",
    "asyncio.create_task(v.get(), name='é')",
    "'é', asyncio.get_running_loop().create_task(coro=v\n    .get(\n))",
    "aio.wait_for(v.get(), 1)",
    "gather(other, v.get())",
    "gather(*(v.get() for _ in 'a'))",
    "tasks = [asyncio.ensure_future(v.get()) for _ in 'a']",
    "calls = [v.get() for _ in 'a']\nother = 1\nawait gather(*calls)",
    "call = v.get() if v else other\nawait call",
    "def read():\n    return None or v.get()\nasyncio.create_task(read())",
    "def read():\n    return [v.get() for _ in 'a']\ngather(*read())",
    "async def main():\n    other(v.get())\nawait main()",
    "calls = []\nfor _ in 'a':\n    calls.append(v.get())\nprint(len(calls))\nawait gather(*calls)",
    "calls = []\ncalls += [v.get()]\nawait gather(*other + calls)",
    "calls = {key: v.get() for key in 'a'}\nawait gather(*calls.values())",
    "calls = {}\ncalls['a'] = v.get()\nawait calls['a']",
    "calls = {'a': v.get()}\nfor key, call in calls.items():\n    await call",
    "calls = [v.get()]\ntasks = [asyncio.create_task(call) for call in calls]",
    "def read():\n    return [v.get()]\nfor call in read():\n    await call",
    "first, second = other, v.get()\nprint(first, await second)",
    "if v:\n    call = v.get()\nelse:\n    call = other\nawait call",
    "got = v.get()\ngot = await got",
    "got = [v.get() for _ in 'a']\nif v:\n    got = await gather(*got)",
    "calls = [v.get()]\ncalls = [asyncio.create_task(call) for call in calls]",
    "calls = [v.get()]\ncalls += other\nawait gather(*calls)",
)
BLOCKING = (
    "v.get()",
    "print(v.get())",
    "if v.get() and other:\n    asyncio.create_task(other)",
    "if v.get():\n    await other",
    "with v:\n    asyncio.create_task(other())",
    "got = v.get()\nassert got == 1",
    "(lambda: v.get())()",
    "asyncio.create_task(other if v.get() else other)",
    "gather(*[other for _ in v.get()])",
    "asyncio.wait_for(other, v.get())",
    "v.get().items()",
    "if held := v.get():\n    await other",
    "held, task = v.get(), other\nawait task\nassert held",
    "if v:\n    if v:\n        held = v.get()\n    other(held)\n    if held:\n        await other",
    "got = v.get()\ngot = got + 1",
)
UNCLEAR = {
    "got = v.get()": False,
    "got = v.get()\ngot = other\nawait got": False,
    "other.gather(v.get())": False,
    "asyncio.sleep(v.get())": False,
    "asyncio.create_task(other(v.get()))": False,
    "got = [v.get()]\nprint(got)\nawait other": False,
    "def read():\n    got = v.get()\nread()\nawait got": False,
    "await other(v.get().cancel)": True,
    "await other(v.get())": True,
    "exec('v.get()')": False,
    "exec('asyncio.create_task(v.get())')": True,
}
HANDLE = """
class Handle:
    def get(self, *_):
        raise Decided(call_site.wants_awaitable(asyncio.get_running_loop()))
    __enter__ = __exit__ = get
"""


class Decided(Exception):
    """Ends a cell at its call."""


@pytest.mark.parametrize("source", [*AWAITED, *BLOCKING, *UNCLEAR])
async def test_use_of_the_result_decides_and_an_unclear_use_warns(source, monkeypatch, caplog):
    settings.warn_once.cache_clear()
    exec(HANDLE, package := globals() | {"__name__": "raftcoord.handle", "call_site": call_site})
    names = {"v": package["Handle"](), "other": types.SimpleNamespace(gather=None)}
    names |= {"asyncio": asyncio, "aio": asyncio, "gather": asyncio.gather}
    monkeypatch.setitem(linecache.cache, "cell", (len(source), None, source.splitlines(True), "cell"))

    async def kernel():
        for statement in ast.parse(source).body:
            code = compile(ast.Module([statement], []), "cell", "exec", ast.PyCF_ALLOW_TOP_LEVEL_AWAIT)
            if coroutine := eval(code, names):
                await coroutine

    with pytest.raises(Decided) as decided:
        await kernel()
    assert decided.value.args == (UNCLEAR.get(source, source in AWAITED),)
    assert ("dask_call_ambiguous" in caplog.text) == (source in UNCLEAR)
