"""CLI commands that wait for a grant or cannot release it normally."""

from collections.abc import Callable
from typing import Any

import click
import pytest

import raftcoord
from raftcoord.cli.exits import CommandError, Exit
from raftcoord.cli.guarded_command import Acquire, Grant, make_grant, run_while_held
from raftcoord.objects.lock import operations as locks
from raftcoord.objects.semaphore import operations as semaphores
from raftcoord.protocol.errors import Code, LockLost
from raftcoord.sync.loop_thread import call
from tests.support.fake_replica import Answers, Peer, Request, answer, nothing, ok, refusal, scripted, welcome


def test_cli_lock_ignores_release_timeout_after_command_ends() -> None:
    peer = Peer(answers=scripted({locks.Release: nothing}))
    call(peer.__aenter__())
    with raftcoord.Client(peer.address, set_as_default=False, timeout="20ms") as client:
        lock = raftcoord.Lock("n", client)
        assert lock.acquire()
        make_grant(lock).release(0)
        assert len(peer.of(locks.Release)) == 1
    call(peer.__aexit__(None, None, None))


def test_cli_semaphore_run_reports_lost_lease_if_semaphore_was_closed() -> None:
    peer = Peer(answers=scripted({semaphores.Release: lambda request: answer(request, Code.NOT_HOLDER)}))
    call(peer.__aenter__())
    with raftcoord.Client(peer.address, set_as_default=False) as client:
        semaphore = raftcoord.Semaphore(1, "n", client)
        assert semaphore.acquire()
        with pytest.raises(CommandError, match="was deleted, and its leases are invalid") as lost:
            make_grant(semaphore).release(0)
        assert lost.value.code is Exit.LOCK_LOST
    call(peer.__aexit__(None, None, None))


def ask(client: raftcoord.Client, on_lost: Callable[[], object], timeout: float | None) -> Grant | None:
    lock = raftcoord.Lock("n", client, on_lost=on_lost)
    return make_grant(lock) if lock.acquire(timeout=timeout) else None


def run_at(peer: Peer, acquire: Acquire, *command: str, ttl: float = 10.0, kill_after: float = 1.0) -> int:
    """Run a command under a lock granted by `peer`."""
    context = click.Context(click.Command("lock"))
    context.params["address"] = peer.address
    with context.scope():
        return run_while_held(
            acquire,
            command,
            what="lock 'n'",
            env_prefix="RAFTCOORD_LOCK",
            timeout=20.0,
            ttl=ttl,
            kill_after=kill_after,
        )


def test_cli_lock_reports_lock_loss_detected_at_release() -> None:
    def give_back(status: int) -> None:
        raise LockLost("the session has ended")

    peer = Peer()
    call(peer.__aenter__())
    with pytest.raises(CommandError, match="lock 'n' was lost") as lost:
        run_at(peer, lambda *_: Grant({}, give_back), "true")
    assert lost.value.code is Exit.LOCK_LOST
    call(peer.__aexit__(None, None, None))


def test_cli_lock_keeps_waiting_across_session_loss() -> None:
    def hello(number: int, options: dict[str, Any]) -> list[Any]:
        return refusal(Code.SESSION_LOST) if options["session"] == 7 else welcome(session=6 + number)

    def acquire(request: Request) -> Answers:
        if request.connection > 1:
            return ok(request, [5, [b"n"]])
        peer.connections[-1].transport.abort()  # the session expires before any replica responds again
        return []

    peer = Peer(hello=hello, answers=scripted({locks.Acquire: acquire}))
    call(peer.__aenter__())
    assert run_at(peer, ask, "sh", "-c", "exit 3") == 3
    assert len(peer.of(locks.Acquire)) == 2
    call(peer.__aexit__(None, None, None))


@pytest.mark.parametrize(
    ("ttl_s", "kill_after_s", "cluster_ttl_ms"), [(10, 2, 12_500), (10, 60, 15_000), (2, 2, 3000)]
)
def test_cli_lock_renews_by_its_ttl_while_the_cluster_adds_the_grace_period(
    ttl_s: float, kill_after_s: float, cluster_ttl_ms: int
) -> None:
    def acquire(client: raftcoord.Client, *_: object) -> Grant:
        async def read_session() -> tuple[float, float]:
            session = client.aio.core.session
            return session.ttl_s, session.expires_at - client.aio.clock.now()

        own_ttl_s, left_s = client.run(read_session())
        assert own_ttl_s == pytest.approx(ttl_s), "keepalives and failure detection follow this TTL"
        assert left_s < ttl_s
        return Grant({}, lambda status: None)

    peer = Peer(hello=lambda _, options: welcome(ttl_ms=options["ttl_ms"]))
    call(peer.__aenter__())
    assert run_at(peer, acquire, "true", ttl=ttl_s, kill_after=kill_after_s) == 0
    assert peer.hellos[0]["ttl_ms"] == cluster_ttl_ms
    call(peer.__aexit__(None, None, None))
