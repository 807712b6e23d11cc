"""`raftcoord init`, and a restore beside a live cluster, with real replicas."""

import json
import subprocess
import sys
from concurrent.futures import ThreadPoolExecutor

import pytest

from raftcoord import Admin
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
    shared = {"peers": peers, "secret": SECRET, "bootstrap": "manual", "ops_listen": ""}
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
