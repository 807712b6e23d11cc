"""Calls that would silently do something else than they say: they raise, or do the right thing."""

import inspect
from dataclasses import dataclass
from unittest import mock

import pytest

import raftcoord
from raftcoord import UNSET, Queue, Variable, aio
from raftcoord.client.callbacks import signature_of
from raftcoord.client.handle import Handle
from raftcoord.sync.handle import SyncHandle
from tests.integration.both_apis import both_apis, done, play


@dataclass
class Price:
    cents: int


def reading(api, variable, then):
    """Return a transaction function that reads the variable, and calls `then(tx)`."""

    async def in_asyncio(tx):
        await tx.get(variable, None)
        await done(then(tx))

    return in_asyncio if api is aio else lambda tx: (tx.get(variable, None), then(tx))


def test_each_get_of_a_transaction_returns_a_copy_of_its_handles_type(client):
    plain = Variable(client=client)
    typed = Variable(plain.name, client, type=Price)
    plain.set({"cents": 10})

    def change(tx):
        tx.get(plain)["cents"] = tx.get(typed).cents = 11
        assert (tx.get(plain), tx.get(typed)) == ({"cents": 10}, Price(10))
        tx.set(plain, new := {"cents": 12})
        new["cents"] = 13
        return tx.get(plain), tx.get(typed)

    assert client.transact(change) == ({"cents": 12}, Price(12))


def test_each_get_of_an_asyncio_transaction_returns_a_copy_of_its_handles_type(cluster):
    async def scenario(client):
        plain = aio.Variable(client=client)
        typed = aio.Variable(plain.name, client, type=Price)
        await plain.set({"cents": 10})

        async def read(tx):
            (await tx.get(typed)).cents = 11
            return await tx.get(plain), await tx.get(typed)

        assert await client.transact(read) == ({"cents": 10}, Price(10))

    play(cluster, aio, scenario)


def add_in_pipeline(variable):
    pipeline = variable.client.pipeline()

    async def in_asyncio():
        async with pipeline:
            await pipeline.add(variable, 1)

    if isinstance(variable, aio.Variable):
        return in_asyncio()
    with pipeline:
        return pipeline.add(variable, 1)


WRITES = {
    "set": lambda variable: variable.set(1),
    "add": lambda variable: variable.add(1),
    "update": lambda variable: variable.update(lambda n: n + 1),
    "compare_and_set": lambda variable: variable.compare_and_set(0, 1),
    "delete": lambda variable: variable.delete(),
    "transact": lambda variable: variable.client.transact(lambda tx: tx.add(variable, 1)),
    "pipeline": add_in_pipeline,
}


@both_apis
@pytest.mark.parametrize("outer", ["transact", "update"])
@pytest.mark.parametrize("how", WRITES)
def test_transaction_or_update_that_writes_what_it_read_raises_before_repeating(cluster, api, outer, how):
    async def scenario(client):
        variable, other, runs = api.Variable(client=client), api.Variable(client=client), []

        def write(tx):
            runs.append(tx)
            if outer == "transact":
                tx.set(other, 1)
            return WRITES[how](variable)

        async def update_in_asyncio(value):
            await write(value)
            return 9

        await done(variable.set(0))
        function = update_in_asyncio if api is aio else lambda value: [write(value), 9][1]
        calls = {
            "transact": lambda: client.transact(reading(api, variable, write)),
            "update": lambda: variable.update(function, default=0),
        }
        with pytest.raises(RuntimeError, match="every retry would repeat"):
            await done(calls[outer]())
        assert (len(runs), await done(variable.get(default=None))) == (2, None if how == "delete" else 1)
        assert await done(other.get(default=None)) is None
        await done(variable.set(5))  # the rule ends with the call

    play(cluster, api, scenario)


def test_retried_transaction_may_write_other_variables_and_create_the_one_it_read(client):
    stock, attempts = Variable(client=client), Variable(client=client)

    def sell(tx):
        left = tx.get(stock, 10)
        attempts.add()
        stock.compare_and_set(UNSET, 10)
        tx.set(stock, left - 1)

    client.transact(sell)
    assert (stock.get(), attempts.get()) == (9, 2)


@both_apis
def test_lazy_transaction_function_is_refused(cluster, api):
    async def scenario(client):
        variable = api.Variable(client=client)

        def generator(tx):
            yield tx.set(variable, 1)

        async def asynchronous_generator(tx):
            yield tx.set(variable, 1)

        for function in (
            generator,
            asynchronous_generator,
            lambda tx: tx.set(variable, 1) or (tx.set(variable, n) for n in (2, 3)),
            lambda tx: map(tx.delete, [variable]),
        ):
            with pytest.raises(TypeError, match="nothing was changed"):
                await done(client.transact(function))
        assert await done(variable.get(default=None)) is None

    play(cluster, api, scenario)


@both_apis
@pytest.mark.parametrize("single", [{"id": 7}, bytearray(b"ab"), memoryview(b"ab"), "ab"], ids=type)
def test_single_value_is_refused_as_a_batch(cluster, api, single):
    async def scenario(client):
        queue = api.Queue(client=client)
        for call in (
            lambda: queue.put_many(single),
            lambda: api.Pub("topic", client=client).put_many(single),
            lambda: client.transact(lambda tx: tx.put_many(queue, single)),
        ):
            with pytest.raises(TypeError, match="not a single"):
                await done(call())
        assert await done(queue.qsize()) == 0

    play(cluster, api, scenario)


ARGUMENTS = {  # for the constructors that need more than a name
    "Barrier": lambda api, client: {"parties": 2},
    "Latch": lambda api, client: {"count": 2},
    "RateLimit": lambda api, client: {"limit": 2, "per": 1},
    "Schedule": lambda api, client: {"into": api.Queue(client=client), "every": 60},
}


def handles(api, client):
    """Return a handle of each class that an application constructs."""
    found = {}
    for name in set(api.__all__) - {"Claim"}:
        kind = getattr(api, name)
        if isinstance(kind, type) and issubclass(kind, Handle | SyncHandle):
            if name == "QueueGroup":
                found[name] = kind([api.Queue(client=client)], client=client)
                continue
            first = {"names": ["a"]} if name == "MultiLock" else {"name": name}
            found[name] = kind(**first, **ARGUMENTS.get(name, lambda *_: {})(api, client), client=client)
    assert {"Variable", "Queue", "Sub", "RWLock", "Service", *ARGUMENTS} <= found.keys()
    return found


@both_apis
def test_assigning_a_value_or_an_option_of_a_handle_is_refused(cluster, api):
    async def scenario(client):
        for handle in handles(api, client).values():
            for name in ("value", *inspect.signature(type(handle)).parameters):
                with pytest.raises(AttributeError):
                    setattr(handle, name, 2)
        variable = api.Variable(client=client)
        with pytest.raises(AttributeError, match="`ttl` is a method"):
            variable.ttl = 60
        variable.note = "an application's own attribute"
        with mock.patch.object(variable, "get", return_value=1):
            assert await done(variable.get()) == 1

        class Setting(api.Variable):
            pass

        Setting(client=client).value = 1

    play(cluster, api, scenario)


async def started(call):
    """Finish a call, and start the iterator that it returns."""
    result = await done(call)
    await anext(result) if hasattr(result, "__anext__") else next(result)


INTERNAL_FLAGS = {("ask_each", "skips_silent"), ("request", "may_use_feed")}


def flags_of(kind):
    """Yield each method of a class with the name of each of its boolean parameters."""
    for method, function in inspect.getmembers(kind, inspect.isfunction):
        if method == "__init__" or not method.startswith("_"):
            for each in signature_of(function).parameters.values():
                if "bool" in str(each.annotation).split(" | "):
                    yield method, each.name


@both_apis
def test_text_is_refused_for_every_boolean_argument(cluster, api):
    async def scenario(client):
        found = handles(api, client)
        variable, admin = found["Variable"], raftcoord.Admin(cluster.address)
        required = {
            **dict.fromkeys(("name", "peer", "group"), "a"),
            "prefix": "a/",
            "value": 1,
            "index": 0,
            "variable": variable,
            "address": cluster.address,
            "names": ["a"],
        }
        subjects = [*found.values(), client, client.pipeline(), admin, cluster]
        await done(client.transact(subjects.append))
        checked = set()
        for subject in subjects:
            for method, flag in set(flags_of(type(subject))) - INTERNAL_FLAGS:
                function = type(subject) if method == "__init__" else getattr(subject, method)
                parameters = inspect.signature(function).parameters
                arguments = {
                    name: required[name]
                    for name, each in parameters.items()
                    if name == "address" or (each.default is each.empty and each.kind is not each.VAR_KEYWORD)
                } | ({"client": client} if "client" in parameters else {})
                with pytest.raises(TypeError, match=f"{flag} must be"):
                    await started(function(**arguments, **{flag: "false"}))
                checked.add(flag)
        assert {"record_failures", "fenced", "ephemeral", "admin", "skip_invalid", "blocking"} <= checked

    play(cluster, api, scenario)


@pytest.mark.parametrize("code", [None, 0])
def test_successful_exit_flushes_a_pipeline(client, code):
    queue = Queue(client=client)
    with pytest.raises(SystemExit), client.pipeline() as pipeline:  # noqa: PT012
        for number in range(2000):
            pipeline.put(queue, number, key=number)
        raise SystemExit(code)
    assert queue.qsize() == 2000


def test_successful_exit_reports_a_failed_pipeline(client):
    text = Variable(client=client)
    text.set("not a number")
    with pytest.raises(raftcoord.WrongType), client.pipeline() as pipeline:  # noqa: PT012
        pipeline.add(text, 1)
        raise SystemExit(0)
