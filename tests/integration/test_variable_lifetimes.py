"""A value that is computed from the old one keeps its TTL and its owner. Other writes replace both."""

import asyncio

import pytest

from raftcoord import Client, Variable, aio
from raftcoord.protocol.versions import THIS_RELEASE, Release
from tests.integration.both_apis import both_apis, done, play
from tests.support.server_harness import serving


def after_get(variable, write):
    """Run a transaction that reads the variable, and then calls `write(tx)`."""

    async def in_asyncio(tx):
        await tx.get(variable, None)
        write(tx)

    is_async = isinstance(variable, aio.Variable)
    return variable.client.transact(
        in_asyncio if is_async else lambda tx: (tx.get(variable, None), write(tx))
    )


ADDS = {
    "add": lambda v: v.add(1),
    "transaction's add": lambda v: v.client.transact(lambda tx: tx.add(v, 1)),
}
KEEPS = ADDS | {
    "update": lambda v: v.update(lambda n: n + 1),
    "get, set": lambda v: after_get(v, lambda tx: tx.set(v, 2)),
    "get, set, set": lambda v: after_get(v, lambda tx: (tx.set(v, 5), tx.set(v, 2))),
    "get, set, add": lambda v: after_get(v, lambda tx: (tx.set(v, 5), tx.add(v, -3))),
    "get, add, set": lambda v: after_get(v, lambda tx: (tx.add(v, 5), tx.set(v, 2))),
}
REPLACES = {
    "set": lambda v: v.set(2),
    "compare_and_set": lambda v: v.compare_and_set(1, 2),
    "update(ttl=None)": lambda v: v.update(lambda n: n + 1, ttl=None),
    "transaction's set": lambda v: v.client.transact(lambda tx: tx.set(v, 2)),
    "require, set": lambda v: v.client.transact(lambda tx: (tx.require(v, 1), tx.set(v, 2))),
    "get, set(ttl=None)": lambda v: after_get(v, lambda tx: tx.set(v, 2, ttl=None)),
    "get, delete, set": lambda v: after_get(v, lambda tx: (tx.delete(v), tx.set(v, 2))),
}


async def kept_by(write, variable, owner):
    """Return whether the TTL and the owner survive a write that changes 1 to 2."""
    await aio.Variable(variable.name, owner).set(1, ttl="10m", ephemeral=True)
    await done(write(variable))
    assert await done(variable.get()) == 2
    ttl_s = await done(variable.ttl())
    assert ttl_s is None or 500 < ttl_s <= 600
    await owner.close()
    return ttl_s is not None, await done(variable.get(default=None)) is None


@both_apis
def test_only_computed_value_keeps_the_variables_lifetime(cluster, api):
    async def scenario(client):
        for name, write in (KEEPS | REPLACES).items():
            async with aio.Client(cluster.address, set_as_default=False) as owner:
                kept = await kept_by(write, api.Variable(client=client), owner)
            assert kept == (name in KEEPS,) * 2, name

    play(cluster, api, scenario)


def test_variable_writes_work_as_before_at_cluster_version_9(tmp_path):
    asyncio.run(at_version_9(tmp_path))


async def at_version_9(tmp_path):
    release = Release(THIS_RELEASE.name, THIS_RELEASE.first_releases[:9])
    async with serving(tmp_path, release=release) as server:
        for name, write in KEEPS.items():
            async with (
                aio.Client(server.config.listen, set_as_default=False) as client,  # knows no version yet
                aio.Client(server.config.listen, set_as_default=False) as owner,
            ):
                assert await kept_by(write, aio.Variable(client=client), owner) == (name in ADDS, False), name


@pytest.mark.parametrize("in_transaction", [False, True])
def test_update_of_a_variable_does_not_undo_a_concurrent_touch(cluster, client, in_transaction):
    variable = Variable(client=client)
    variable.set(1, ttl="10m")
    with Client(cluster.address, set_as_default=False) as other:

        def extend():
            return Variable(variable.name, other).touch("1h")

        if in_transaction:
            after_get(variable, lambda tx: extend() and tx.set(variable, 2))
        else:
            variable.update(lambda _: extend() and 2)
    assert (variable.get(), round(variable.ttl(), -2)) == (2, 3600)


def test_transaction_keeps_the_lifetime_that_it_gave_a_new_variable(client):
    by_add, by_set = Variable(client=client), Variable(client=client)

    def change(tx):
        tx.add(by_add, 1, ttl="10m")
        tx.set(by_set, 1, ttl="10m")
        for variable in (by_add, by_set):
            tx.set(variable, tx.get(variable) + 1)

    client.transact(change)
    assert [(each.get(), round(each.ttl(), -2)) for each in (by_add, by_set)] == [(2, 600)] * 2
