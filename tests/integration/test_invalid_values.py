"""Watches and subscriptions report a value that they cannot read, and then continue."""

import pickle
import uuid
from collections.abc import AsyncGenerator, Callable, Generator, Iterator
from typing import Any

import pytest

import raftcoord
from raftcoord import (
    UNSET,
    CallTimeout,
    Client,
    LocalCluster,
    Pub,
    RaftcoordError,
    Sub,
    Variable,
    WrongType,
    aio,
)
from tests.support.waiting import eventually

pytestmark = pytest.mark.slow

SECRET = "user data"


class Api:
    """Drives the synchronous or the asyncio API from the test's thread."""

    def __init__(self, client: Client, is_async: bool) -> None:
        self._client, self._is_async = client, is_async
        self.module: Any = aio if is_async else raftcoord
        self.client: Any = client.aio if is_async else client

    def result(self, call: Callable[[], Any]) -> Any:
        async def awaited() -> Any:
            return await call()

        return self._client.run(awaited()) if self._is_async else call()

    def next(self, iterator: Any) -> Any:
        return self.result(lambda: anext(iterator, None) if self._is_async else next(iterator, None))

    def close(self, iterator: Any) -> None:
        self.result(iterator.aclose if self._is_async else iterator.close)


@pytest.fixture
def client(cluster: LocalCluster) -> Iterator[Client]:
    with Client(cluster.address, namespace=uuid.uuid4().hex) as client:
        yield client


@pytest.fixture(params=["sync", "asyncio"])
def api(request: pytest.FixtureRequest, client: Client) -> Api:
    return Api(client, request.param == "asyncio")


def assert_logged(caplog: pytest.LogCaptureFixture, fields: str) -> None:
    assert eventually(lambda: f"invalid_value {fields} error=WrongType" in caplog.messages)
    assert SECRET not in caplog.text


def store(name: str, value: object) -> int:
    Variable(name).set(value)
    return Variable(name).get_versioned().revision


def test_variable_watch_continues_after_wrong_type_error(api: Api, caplog: pytest.LogCaptureFixture) -> None:
    limit = api.module.Variable("limit", api.client, type=int)
    watch, revision = limit.watch(), store("limit", SECRET)
    for call in (lambda: api.next(watch), lambda: api.result(lambda: limit.next_change(0))):
        with pytest.raises(WrongType, match=f"revision {revision} of 'limit'") as raised:
            call()
        assert (raised.value.name, raised.value.revision, raised.value.value) == ("limit", revision, SECRET)
    assert_logged(caplog, f"name='limit' revision={revision}")
    revision = store("limit", 5)
    assert api.next(watch) == (5, revision)
    api.close(watch)
    assert api.next(watch) is None


def test_variable_watch_skips_invalid_value_and_survives_timeout(
    api: Api, caplog: pytest.LogCaptureFixture
) -> None:
    revision = store("limit", SECRET)
    watch = api.module.Variable("limit", api.client, type=int).watch(0, skip_invalid=True)
    with pytest.raises(CallTimeout):
        api.next(watch)
    assert_logged(caplog, f"name='limit' revision={revision}")
    store("limit", 5)
    assert api.next(watch).value == 5


def test_variable_watch_ends_after_permanent_error(api: Api) -> None:
    watch = api.module.Variable("limit", api.client).watch("not a duration")
    with pytest.raises(ValueError, match="not a duration"):
        api.next(watch)
    assert api.next(watch) is None


def test_watch_ends_when_client_closes(client: Client) -> None:
    watches: list[Iterator[Any]] = [Variable("limit").watch(), client.watch("w/")]
    client.close()
    for watch in watches:
        with pytest.raises(RaftcoordError):
            next(watch)
        assert next(watch, None) is None  # otherwise a loop that logs errors and goes on would spin


def test_watch_implements_generator_protocol(api: Api) -> None:
    store("limit", 5)
    watch = api.module.Variable("limit", api.client).watch()
    is_async = api.module is aio
    assert isinstance(watch, AsyncGenerator if is_async else Generator)
    send, throw = (getattr(watch, "a" * is_async + method) for method in ("send", "throw"))
    assert api.result(lambda: send(None)).value == 5
    with pytest.raises(KeyError):
        api.result(lambda: throw(KeyError()))
    assert api.next(watch) is None


@pytest.mark.parametrize("skip_invalid", [False, True])
def test_prefix_watch_delivers_other_changes_around_invalid_value(
    api: Api, caplog: pytest.LogCaptureFixture, skip_invalid: bool
) -> None:
    watch = api.client.watch("w/", type=int, skip_invalid=skip_invalid)
    for number in (1, 2):  # in the initial listing, then among the changes
        _, revision, _ = store("w/a", number), store("w/b", SECRET), store("w/c", number)
        assert api.next(watch)[:2] == ("w/a", number)
        if not skip_invalid:
            with pytest.raises(WrongType) as raised:
                api.next(watch)
            assert (raised.value.name, raised.value.revision) == ("w/b", revision)
        assert api.next(watch)[:2] == ("w/c", number)
        assert_logged(caplog, f"name='w/b' revision={revision}")
    Variable("w/b").delete()
    assert api.next(watch) == ("w/b", UNSET, 0)


@pytest.mark.parametrize("skip_invalid", [False, True])
def test_subscription_continues_after_invalid_message(
    api: Api, caplog: pytest.LogCaptureFixture, skip_invalid: bool
) -> None:
    offsets = Pub("news").put_many([1, SECRET, 3, SECRET])
    sub = api.module.Sub("news", "start", api.client, type=int, skip_invalid=skip_invalid)
    assert api.next(sub) == 1
    if not skip_invalid:
        with pytest.raises(WrongType) as raised:
            api.next(sub)
        assert (raised.value.name, raised.value.offset) == ("news", offsets[1])
    assert api.next(sub) == 3
    assert_logged(caplog, f"name='news' offset={offsets[1]}")
    with pytest.raises(CallTimeout if skip_invalid else WrongType):
        api.result(lambda: sub.get(0))
    assert sub.offset == offsets.stop


def test_pickled_subscription_keeps_skip_invalid(client: Client) -> None:
    sub = pickle.loads(pickle.dumps(Sub("news", type=int, skip_invalid=True)))  # noqa: S301
    Pub("news").put_many([SECRET, 2])
    assert sub.get("10s") == 2
