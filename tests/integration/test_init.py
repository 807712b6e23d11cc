"""`raftcoord init`, and a restore beside a live cluster, with real replicas."""

import json
import re
import subprocess
import sys
from concurrent.futures import ThreadPoolExecutor
from contextlib import closing

import pytest

from raftcoord import Admin, Client, Lock, NotConnected, Pub, Variable
from tests.support.loopback import free_addresses
from tests.support.waiting import eventually

pytestmark = pytest.mark.slow

SECRET = "the secret of the replicas in this test"
NAMES = ("r1", "r2", "r3")


@pytest.fixture
def addresses():
    return dict(zip(NAMES, free_addresses(3), strict=True))


@pytest.fixture
def start(tmp_path, addresses):
    peers = ",".join(f"{name}={address}" for name, address in zip(NAMES, free_addresses(3), strict=True))
    shared = {"peers": peers, "secret": SECRET, "ops_listen": ""}
    for name in NAMES:
        (tmp_path / name / "backups").mkdir(parents=True)
        own = {"data_dir": f"{tmp_path}/{name}/data", "backup_dir": f"{tmp_path}/{name}/backups"}
        settings = {"name": name, "listen": addresses[name], **own, **shared}
        (tmp_path / name / "config").write_text(
            "".join(f"{k} = {json.dumps(v)}\n" for k, v in settings.items())
        )
    processes = []

    def start(name):
        command = [sys.executable, "-m", "raftcoord.server", "--config", tmp_path / name / "config"]
        processes.append(subprocess.Popen(command, stdout=subprocess.DEVNULL))
        return processes[-1]

    yield start
    for process in processes:
        process.kill()
        process.wait()


def test_init_and_restore_create_no_second_cluster(raftcoord, start, addresses, tmp_path):
    def run(*arguments):
        return raftcoord(*arguments, "--config", tmp_path / "r1/config")

    assert run("init", "--timeout", "0.1s").code == 3
    (tmp_path / "r3/backups/store.backup").touch()
    first, _, third = map(start, NAMES)
    code, _, error = run("init")
    assert code == 1
    assert "r3 has the backup" in error
    assert f" init --config {tmp_path}/r1/config`" in run("status").out

    third.kill()
    third.wait()
    assert "r1 is waiting for r3" in run("init", "--timeout", "1s").err
    start("r3")
    admins = [Admin(address, secret=SECRET) for address in addresses.values()]
    with ThreadPoolExecutor() as pool:
        assert any(list(pool.map(lambda admin: admin.init(ignore_backups=True), admins)))
    assert run("init")[:2] == (0, "the cluster already exists\n")

    assert run("backup", tmp_path / "backup").code == 0
    first.terminate()
    first.wait()
    (tmp_path / "r1/data").rename(tmp_path / "r1/old")
    assert run("restore", tmp_path / "backup").code == 0
    assert start("r1").wait(60) == 4
    assert not admins[1].init()


def test_init_with_wrong_secret_names_cause_and_file(raftcoord, start, addresses, tmp_path):
    wrong, admin = tmp_path / "wrong", Admin(addresses["r1"], secret=SECRET)
    wrong.write_text((tmp_path / "r1/config").read_text().replace(SECRET, SECRET[::-1]))

    def blames_secret():
        code, _, error = raftcoord("init", "--config", wrong, "--timeout", "0.1s")
        assert not any(text in error for text in (SECRET[::-1], "lagging", "no tokens"))
        return code == 1 and "`secret` does not match" in error and str(wrong) in error

    for name in NAMES:
        start(name)
    assert eventually(blames_secret)
    admin.init()
    admin.lead_member("r1")
    assert eventually(blames_secret)


def test_init_and_status_with_a_token_name_the_command_that_works(
    raftcoord, start, addresses, tmp_path, monkeypatch
):
    monkeypatch.setenv("RAFTCOORD_TOKEN", raftcoord("token", "generate", "app").out.strip())
    address = "--address", ",".join(addresses.values())
    for name in NAMES:
        start(name)
    code, _, error = raftcoord("init", *address)
    assert code == 1
    assert re.search("replicas without data have no tokens. Run `raftcoord .*init --config FILE`", error)
    verdict, _, advice = raftcoord("status", *address).out.partition("\n")
    assert re.match("UNAVAILABLE: The replicas are waiting for `.* init.*`, because no replica has", verdict)
    assert "`--config FILE`" in advice
    assert raftcoord("init", "--config", tmp_path / "r1/config").out == "created the cluster\n"


def errors_of_clients(raftcoord, addresses, config):
    """Return what a client says without a token and with one, and what an operator's command says."""
    address, token = ",".join(addresses.values()), raftcoord("token", "generate", "app").out.strip()
    errors = []
    for each in ("", token):
        with closing(Client(address, token=each, timeout=2)) as client, pytest.raises(NotConnected) as error:
            Variable("paid", client=client).set(False)
        errors.append(str(error.value))
    return [
        *errors,
        raftcoord("member", "list", "--config", config).err,
        raftcoord("status", "--config", config).out,
    ]


def test_replicas_that_lost_their_data_wait_for_init_and_issue_larger_numbers(
    raftcoord, start, addresses, tmp_path
):
    admin, config = Admin(",".join(addresses.values()), secret=SECRET), tmp_path / "r1/config"

    def numbers():
        with Client(admin.addresses, timeout=30), Lock("report") as lease:
            Variable("paid").set(True)
            Pub("audit").put("paid")
            return lease.fence, Variable("paid").get_versioned().revision, Pub("audit").status().next_offset

    def needs():
        return [each["missing"] for each in admin.statuses(10).values() if isinstance(each, dict)]

    seen = []
    for generation in ("first", "second"):
        processes = [start(name) for name in NAMES]
        assert eventually(lambda: str(needs()).count("`raftcoord init`") == 3)
        for error in errors_of_clients(raftcoord, addresses, config):
            assert re.search(r"`raftcoord [^`]*init", error)
            assert "restore a backup instead" in " ".join(error.split())
        assert admin.init(ignore_backups=True)
        seen += [numbers() for _ in range(5)]
        for name, process in zip(NAMES, processes, strict=True):
            process.kill()
            process.wait()
            (tmp_path / name / "data").rename(tmp_path / name / generation)
    assert all(list(column) == sorted(set(column)) for column in zip(*seen, strict=True))


@pytest.mark.parametrize("wiped", [(), ("r1",), ("r1", "r2")], ids=str)
def test_quorum_loss_does_not_suggest_init(raftcoord, start, addresses, tmp_path, wiped):
    processes = [start(name) for name in NAMES]
    admin = Admin(",".join(addresses.values()), secret=SECRET)
    admin.init()
    assert raftcoord("status", "--wait-caught-up", "1m", "--config", tmp_path / "r1/config").code == 0
    for process in processes:
        process.kill()
        process.wait()
    for name in wiped:
        (tmp_path / name / "data").rename(tmp_path / name / "lost")
    running = NAMES if len(wiped) == 2 else ("r1",)
    for name in running:
        start(name)
    assert eventually(
        lambda: sum(isinstance(each, dict) for each in admin.statuses().values()) == len(running)
    )
    for error in errors_of_clients(raftcoord, addresses, tmp_path / "r1/config"):
        assert error
        assert not re.search(r"\binit\b", error)
