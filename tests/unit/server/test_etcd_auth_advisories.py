"""Authorization vulnerabilities that were found in etcd, tested against raftcoord.

| Vulnerability in etcd | Rule in raftcoord |
|---|---|
| Nested transactions skip checks (GHSA-rfx7-8w68-q57q) | Each part of a transaction is authorized |
| Previous values leak to writers (GHSA-x35m-3gp4-4fh5) | Write permission includes read permission |
| An open-ended watch leaks keys (GHSA-xg4h-6gfc-h4m8) | A prefix needs permission for all of it |
| Unauthenticated member, alarm and lease APIs (GHSA-q8m4-xhhv-38mg) | Every hello needs a token |
| A lease reveals unreadable key names (GHSA-3p4g-rcw5-8298) | See `test_narrow_permissions.py` |
| Callers get a gateway's certificate name (CVE-2018-16886) | Only a token or `secret` identifies a caller |
| A proxy shares one client's response with others | Each recipient is authorized separately |
| A permission is revoked between check and use | The session ends in the log; reads are rechecked |
| Another user's login can be replayed after a restart | Each connection has fresh nonces |
"""

from pathlib import Path
from typing import Any, get_args

import pytest
from msgspec.structs import replace

from raftcoord.objects.lock import operations as lock
from raftcoord.objects.queue import operations as queue
from raftcoord.objects.semaphore import operations as semaphore
from raftcoord.objects.store import operations as store
from raftcoord.objects.variable import operations as variable
from raftcoord.protocol import authentication
from raftcoord.protocol.authentication import ReplicaAuthExchange
from raftcoord.protocol.authorization import RevokeRights
from raftcoord.protocol.errors import Code
from raftcoord.protocol.permissions import Permissions, required_permissions
from raftcoord.protocol.requests import Command
from raftcoord.protocol.values import pack_name
from tests.support.required_permissions import NEEDED
from tests.support.server_harness import RawClient, serving, session_options
from tests.support.token_helpers import (
    JOB,
    KEY,
    SECRET,
    _trust_claimed_principal,
    administrator,
    asked,
    connected,
)

__all__ = ["_trust_claimed_principal"]  # an autouse fixture


def test_transaction_requires_permissions_of_all_its_operations() -> None:
    changes: list[Any] = [operation for operation, _ in NEEDED if type(operation) in get_args(store.Change)]
    parts = [replace(change, wait=False) if change.waits else change for change in changes]
    assert len({type(part) for part in parts}) == len(get_args(store.Change))
    for part in parts:
        assert list(required_permissions(store.Commit([], [part]))) == list(required_permissions(part))
    assert store.Commit not in get_args(store.Change)


@pytest.mark.parametrize(
    "area",
    [
        store.List(None, "", None, "", 10),
        store.List(None, "j", None, "", 10),
        store.List(None, "jobs", None, "", 10),
        store.List(None, "", pack_name("jobs/1"), "", 10),
        store.List(pack_name("other"), "jobs/", None, "", 10),
        store.Changes(None, "j", 0),
        store.Changes(pack_name("other"), "jobs/", 0),
    ],
    ids=repr,
)
def test_listing_or_watch_wider_than_permission_is_denied(area: Any) -> None:
    for grants in (("jobs/",), ("jobs/1",), ("j",), ("jobs",)):
        assert Permissions(grants, grants).missing_permission(area) is not None


async def test_prefix_listing_leaks_no_names_outside_prefix_or_namespace(tmp_path: Path) -> None:
    async with serving(tmp_path, secret=SECRET) as server:
        client, _ = await connected(server, "")
        names = [pack_name(name) for name in ("jobs/1", ("other", "jobs/1"), "jobs0", "z")]
        for sequence, name in enumerate(names, 1):
            assert (await client.ask([sequence, 0, variable.Set(name, b"\x01")]))[1] == Code.OK
        for after, found in ((None, names[:1]), (names[0], []), (names[2], []), (names[1], [])):
            question = store.List(None, "jobs/", after, "", 10)
            _, code, payload = await client.ask([10, 0, question])
            assert (code, [entry[0] for entry in payload[2]]) == (Code.OK, found)


async def test_guessed_fencing_token_cannot_release_another_sessions_hold(tmp_path: Path) -> None:
    """Fencing tokens can be guessed, and these operations need no permission."""
    async with serving(tmp_path, secret=SECRET) as server:
        admin = await administrator(server)
        await asked(admin, "token_add", "worker", KEY, Permissions((), ("jobs/",)))
        await asked(admin, "token_add", "thief", KEY, Permissions())
        worker, thief = (await connected(server, "worker"))[0], (await connected(server, "thief"))[0]
        fences = []
        for sequence, operation in enumerate(
            (lock.Acquire([JOB]), semaphore.Acquire(JOB, 1), queue.Put(JOB, [b"\x01"]), queue.Claim(JOB)), 1
        ):
            _, code, payload = await worker.ask([sequence, 0, operation])
            assert code == Code.OK
            fences.append(payload[0] if type(payload) is list else payload)
        stolen = (
            lock.Release(fences[0]),
            semaphore.Release(JOB, fences[1]),
            queue.Ack(JOB, fences[3]),
            queue.Nack(JOB, fences[3]),
            store.Commit([store.Holds(fences[0])], []),
        )
        for sequence, attempt in enumerate(stolen, 1):
            assert (await thief.ask([sequence, 0, attempt]))[1] != Code.OK
        assert (await worker.ask([9, 0, lock.Release(fences[0])]))[1] == Code.OK
        assert (await worker.ask([10, 0, queue.Ack(JOB, fences[3])]))[1] == Code.OK


async def test_unauthenticated_client_cannot_see_members_or_attach_session(tmp_path: Path) -> None:
    async with serving(tmp_path, secret=SECRET) as server:
        await asked(await administrator(server), "token_add", "worker", KEY, Permissions())
        worker, _ = await connected(server, "worker")
        for kind, options in (
            ("observer", {}),
            ("session", session_options()),
            ("session", session_options(session=worker.session)),
        ):
            anonymous = await RawClient.connect(server)
            _, _, code, text = await anonymous.hello(kind, {**options, "as": ""})
            assert code == Code.UNAUTHENTICATED
            assert server.config.name not in text
            assert server.config.listen not in text
        for request in ("session_end", "member_remove", "transfer", "snapshot", "backup_open"):
            arguments = [worker.session] if request == "session_end" else []
            _, code, _ = await worker.ask([-1, request, *arguments])
            assert code != Code.OK


async def test_read_fails_when_permission_is_revoked_during_read_barrier(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    async with serving(tmp_path, secret=SECRET) as server:
        admin, frontend = await administrator(server), server.frontend
        await asked(admin, "token_add", "worker", KEY, Permissions(("jobs/",)))
        await asked(admin, "token_add", "owner", KEY, Permissions((), ("jobs/",)))
        worker, owner = (await connected(server, "worker"))[0], (await connected(server, "owner"))[0]
        add = frontend.barrier.add

        def add_and_revoke(*arguments: Any, **options: Any) -> bool:
            """Revoke the permission in the next entry, followed by a write that the worker must not see."""
            monkeypatch.undo()
            later = (
                Command(0, 0, 0, RevokeRights("worker", Permissions(("jobs/",)))),
                Command(owner.session, 1, 0, variable.Set(JOB, b"\x07")),
            )
            for command in later:
                assert frontend.batcher.submit(lambda *answer: None, command)
            return add(*arguments, **options)

        monkeypatch.setattr(type(frontend.barrier), "add", lambda self, *a, **o: add_and_revoke(*a, **o))
        answer = await worker.ask([1, 0, variable.Get(JOB, wait=False)])
        assert answer[:2] == [0, Code.SESSION_LOST]


def test_authentication_proof_cannot_be_replayed_on_another_connection() -> None:
    def replica(nonce: bytes) -> ReplicaAuthExchange:
        return ReplicaAuthExchange("worker", (KEY,), b"c" * 32, nonce, b"certificate")

    exchange = replica(b"1" * 32)
    parts = (b"worker", b"c" * 32, b"1" * 32, b"certificate")
    said = authentication.compute_proof(KEY, authentication._CLIENT_LABEL, parts)
    assert exchange.verify_proof(said)
    assert not replica(b"2" * 32).verify_proof(said)
    for answer in exchange.respond(leads=True)["proofs"]:
        assert not exchange.verify_proof(answer)  # a replica's proof is not a valid client proof
