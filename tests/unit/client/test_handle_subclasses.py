"""Copying and pickling an application's subclasses of the handles."""

import asyncio
import copy
import socket

import pytest

import raftcoord
from raftcoord import aio

REQUIRED = {
    **{kind: {} for kind in ("Variable", "Queue", "Event", "Pub", "Sub", "Semaphore", "Service", "Schedule")},
    **{kind: {} for kind in ("Lock", "RLock", "RWLock", "Election")},
    "Latch": {"count": 2},
    "Barrier": {"parties": 2},
    "RateLimit": {"limit": 2},
}


@pytest.fixture(params=[raftcoord, aio], ids=["threads", "asyncio"])
def api(request):
    with socket.create_server(("127.0.0.1", 0)) as unused:
        client = request.param.Client(f"127.0.0.1:{unused.getsockname()[1]}")
        yield request.param
        if (closing := client.close()) is not None:
            asyncio.run(closing)


@pytest.mark.parametrize("kind", REQUIRED)
def test_subclass_is_not_passed_options_that_are_not_set(api, kind, monkeypatch):
    monkeypatch.setattr(raftcoord.Sub, "_awaited", lambda sub: sub)  # its constructor subscribes

    class Own(getattr(api, kind)):
        def __init__(self, name="own", client=None, count=2, parties=2, limit=2):
            super().__init__(name=name, client=client, **REQUIRED[kind])

    assert copy.copy(Own("n")).name == "n"


def test_annotations_of_a_subclass_are_not_evaluated(api):
    class Base(api.Queue):
        def __init__(self, name, client: ImportedOnlyForTypeChecking = None, **options):  # noqa: F821
            super().__init__(name, client=client, **options)

    class Jobs(Base):
        pass

    assert copy.copy(Jobs("n")).name == "n"


def test_subclass_loads_pickle_of_release_that_stored_unset_option(api):
    class Shutdown(api.Event):
        def __init__(self, name, client=None):
            super().__init__(name, client)

    restore, (kind, options, *client) = Shutdown("n").__reduce__()
    assert restore(kind, options | {"unused_ttl": None}, *client).name == "n"


def test_subclass_keeps_option_that_differs_from_its_own_default(api):
    class Bounded(api.Queue):
        def __init__(self, name, maxsize=5, client=None):
            super().__init__(name, maxsize, client)

    class Slots(api.Semaphore):
        def __init__(self, **options):
            super().__init__(**{"max_leases": 5, **options})

    assert copy.copy(Bounded("n", None)).maxsize is None
    assert copy.copy(Slots(max_leases=1)).max_leases == 1


def test_subclass_keeps_none_that_overrides_its_hidden_default(api):
    class Bounded(api.Queue):
        def __init__(self, **options):
            super().__init__(**{"maxsize": 5, **options})

    assert copy.copy(Bounded(name="n", maxsize=None)).maxsize is None


def test_subclass_may_forward_options_to_narrow_constructor(api):
    class Narrow(api.Event):
        def __init__(self, name, client=None):
            super().__init__(name, client)

    class Forwarding(Narrow):
        def __init__(self, **options):
            super().__init__(**options)

    assert copy.copy(Forwarding(name="n")).name == "n"


@pytest.mark.parametrize("kind", ["Variable", "Queue", "Lock", "Event"])
def test_dask_subclass_is_not_passed_options_that_are_not_set(api, kind):
    class Own(getattr(pytest.importorskip("raftcoord.dask"), kind)):
        def __init__(self, name):
            super().__init__(name)

    assert copy.copy(Own("n")).name == "n"
