"""Access tokens on real replicas over TLS, as seen by clients and administrators."""

import json
import threading
from pathlib import Path

import pytest

from raftcoord import (
    AccessDenied,
    Admin,
    AuthenticationFailed,
    Client,
    LocalCluster,
    Lock,
    LockLost,
    MultiLock,
    SessionLost,
    Variable,
)
from raftcoord.cli.app import run
from raftcoord.protocol.tokens import Token
from tests.support.loopback import free_addresses
from tests.support.waiting import eventually

pytestmark = pytest.mark.slow


def test_token_permissions_and_revocation_are_enforced_over_tls(
    tmp_path: Path, capsys: pytest.CaptureFixture[str]
) -> None:
    with LocalCluster(1, data_dir=tmp_path) as cluster:
        config = ["--config", str(next(tmp_path.rglob("config.toml")))]
        assert run(["token", "add", "worker", "--write", "jobs/", "--read", "config/", *config]) == 0
        token = capsys.readouterr().out.strip()
        admin = Admin(cluster.address, secret=cluster.secret)
        container = {
            "DATA_DIR": "/data",
            "NAME": "r1",
            "SECRET": cluster.secret,
            "LISTEN": cluster.address.split(",")[0],
            "ADVERTISE": free_addresses(1)[0],  # may be unreachable from the replica's own host
        }
        with pytest.MonkeyPatch.context() as environment:
            for name, value in container.items():
                environment.setenv(f"RAFTCOORD_{name}", value)
            assert run(["token", "list"]) == 0
        assert "config/" in capsys.readouterr().out
        with pytest.raises(AuthenticationFailed, match="a token is required"), Client(cluster.address):
            pass
        with Client(cluster.address, token=token, session_ttl="1h") as worker:
            Variable("jobs/1", worker).set("done")
            with pytest.raises(AccessDenied, match="raftcoord token grant worker --write config/x"):
                Variable("config/x", worker).set(1)
            admin.grant("worker", write=["config/x"])
            Variable("config/x", worker).set(1)
            new = admin.rotate_token("worker", keep_old="1h")
            lock = Lock("jobs/lock", worker, fenced=False)
            lock.acquire()
            with Client(cluster.address, token=admin.add_token("viewer", read=["jobs/lock"])) as viewer:
                seen = Lock("jobs/lock", viewer)
                assert seen.holder() == (worker.session_id, worker.name)
                assert seen.waiters() == []
                assert MultiLock(["jobs/lock"], client=viewer).holders() == {"jobs/lock": seen.holder()}
                assert admin.remove_token("viewer")
            with Client(cluster.address, token=admin.add_token("other", write=["*"])) as other:
                acquired = threading.Event()
                waiting = threading.Thread(
                    target=lambda: (Lock("jobs/lock", other).acquire(), acquired.set())
                )
                waiting.start()
                with Client(cluster.address, token=new) as renewed:
                    assert Variable("jobs/1", renewed).get() == "done"
                assert not acquired.is_set()
                assert admin.remove_token("worker")
                assert acquired.wait(60)  # long before the removed token's session would expire
                waiting.join()
            with pytest.raises((SessionLost, AuthenticationFailed)):
                Variable("jobs/1", worker).set("late")
        lines = "".join(path.read_text() for path in tmp_path.rglob("audit.jsonl")).splitlines()
        entries = [json.loads(line) for line in lines]
        assert {"refused", "operator"} <= {entry["event"] for entry in entries}
        plain = token.encode(), Token.parse(token).secret  # must not be in any log, journal or snapshot
        files = [path.read_bytes() for path in tmp_path.rglob("*") if path.is_file()]
        assert not [each for each in files if any(text in each for text in plain)]
    with LocalCluster(1, data_dir=tmp_path) as cluster:  # LocalCluster can query replicas that require tokens
        assert [token["name"] for token in Admin(cluster.address, secret=cluster.secret).tokens()] == [
            "other"
        ]


def test_admin_token_runs_operator_commands_without_object_permissions(
    capsys: pytest.CaptureFixture[str],
) -> None:
    with LocalCluster(1) as cluster, pytest.MonkeyPatch.context() as environment:
        admin = Admin(cluster.address, secret=cluster.secret)
        with Client(cluster.address, token=admin.add_token("worker", write=["jobs/"])) as worker:
            lock = Lock("jobs/lock", worker, fenced=False)
            lock.acquire()
            environment.setenv("RAFTCOORD_TOKEN", admin.add_token("ops", admin=True))
            for command in (["end-session", str(worker.session_id)], ["verify"], ["member", "list"]):
                assert run(["--address", cluster.address, *command]) == 0, capsys.readouterr().err
            with pytest.raises(LockLost):
                lock.release()


def test_cluster_secret_shows_full_status_without_quorum(
    tmp_path: Path, capsys: pytest.CaptureFixture[str], monkeypatch: pytest.MonkeyPatch
) -> None:
    with LocalCluster(3, data_dir=tmp_path) as cluster:
        token = Admin(cluster.address, secret=cluster.secret).add_token("ops", admin=True)
        for replica in range(3):
            cluster.kill(replica)
        cluster.restart(0, wait=False)
        monkeypatch.setenv("RAFTCOORD_TOKEN", token)

        def prints(text: str, *arguments: str) -> bool:
            run(["--address", cluster.address, *arguments])
            return text in capsys.readouterr().out

        assert eventually(
            lambda: prints("this replica is waiting for a leader and does not know the token", "status")
        )
        config = str(next(tmp_path.rglob("replica-0/config.toml")))
        assert eventually(lambda: prints("replica-0 is waiting for ", "status", "--config", config))
        assert prints("replica-0 is waiting for ", "top", "--config", config)
        cluster.restart(1, wait=False)
        assert eventually(lambda: prints("leader: replica-", "status"))
