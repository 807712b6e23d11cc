"""The CLI in scripts: repeatable commands, strict JSON, and suggestions that work when pasted."""

import json
import math
import os
import re
import shlex
from unittest import mock

import pytest

from raftcoord import Admin, Client, LocalCluster, Queue, Variable
from raftcoord.console.texts import parse_json
from tests.support.waiting import eventually

pytestmark = pytest.mark.slow


def test_token_add_from_file_accepts_only_identical_repeat(raftcoord, tmp_path):
    file, config = tmp_path / "token", tmp_path / "data/replica-0/config.toml"
    file.write_text(value := raftcoord("token", "generate", "worker").out)
    with LocalCluster(1, data_dir=tmp_path / "data") as cluster:

        def add(line):
            done = raftcoord("token", "add", "--config", config, "--from-file", file, *line.split())
            assert value.strip() not in done.out + done.err
            return done

        same = "worker --exist-ok --write a/ --write b/"
        assert add("other").code == 2
        assert raftcoord("token", "add", "worker", "--exist-ok", "--config", config).code == 2
        assert add("worker --exist-ok --write b/")[:2] == (0, "added worker\n")
        assert add("worker --write b/").code == 1
        assert "other permissions" in add(same).err
        Admin(cluster.address, secret=cluster.secret).grant("worker", write="a/")
        assert add(same)[:2] == (0, "worker already exists\n")
        assert add("worker --exist-ok --write b/").code == add(f"{same} --admin").code == 1
        file.write_text(raftcoord("token", "generate", "worker").out)
        assert "another value" in add(same).err
        with Client(cluster.address, token=value) as client:
            Variable("a/x", client).set(1)


def test_member_add_accepts_only_identical_repeat(cli):
    (member,) = json.loads(cli("member", "list", "--json").out)
    add = ("member", "add", member["name"], "--peer", member["peer_address"])
    assert cli(*add, "--exist-ok")[:2] == (0, f"{member['name']} already exists\n")
    assert cli(*add).code == cli(*add, "--exist-ok", "--learner").code == 1
    assert cli(*add[:-1], member["client_address"], "--exist-ok").code == 1
    assert cli("member", "add", "other", *add[3:], "--exist-ok").code == 1


def test_wait_healthy_gates_restart(raftcoord):
    with LocalCluster(3) as cluster:

        def status(*options):
            done = raftcoord("status", "--json", *options, address=cluster.address)
            document = json.loads(done.out)
            return done.code, document["verdict"], bool(document["reasons"])

        assert status("--wait-healthy", "1m") == (0, "healthy", False)
        follower = (cluster.leader() + 1) % 3
        cluster.kill(follower)
        assert status() == (0, "degraded", True)
        assert status("--wait-healthy", "300ms") == (1, "degraded", True)
        with Client(cluster.address) as client:
            Variable("x", client).set(1)
        committed = cluster.status(cluster.leader())["commit_index"]
        cluster.restart(follower, wait=False)
        assert status("--wait-healthy", "1m") == (0, "healthy", False)
        assert cluster.status(follower)["applied_index"] >= committed

        member = cluster.status(follower)
        admin = Admin(cluster.address, secret=cluster.secret)
        admin.remove_member(member["name"])
        cluster.kill(follower)
        admin.add_member("new", member["peer_address"])
        assert "new has not joined" in raftcoord("status", "--wait-healthy", 0, address=cluster.address).err
        for index in {0, 1, 2} - {follower}:
            cluster.kill(index)
        assert status("--wait-healthy", 0) == (3, "unavailable", True)


def test_wait_caught_up_ignores_warnings_but_not_a_missing_voter(raftcoord, tmp_path):
    with LocalCluster(3, limits={"store_bytes_max": 1_000_000}, backup_dir=str(tmp_path / "none")) as cluster:

        def status(*options):
            return raftcoord("status", *options, address=cluster.address)

        follower = (cluster.leader() + 1) % 3
        cluster.kill(follower)
        with Client(cluster.address) as client:
            Variable("ballast", client).set(bytes(830_000))
        committed = cluster.status(cluster.leader())["commit_index"]
        code, _, error = status("--wait-caught-up", "300ms")
        assert (code, f"replica-{follower} has not caught up" in error) == (1, True)

        cluster.restart(follower, wait=False)
        code, output, _ = status("--wait-caught-up", "1m")
        assert (code, output[:8], "more than 80 % full" in output) == (0, "DEGRADED", True)
        assert cluster.status(follower)["applied_index"] >= committed
        assert eventually(lambda: "backup failed" in status().out)
        code, output, _ = status("--wait-caught-up", "1m", "--json")
        assert (code, json.loads(output)["verdict"], "backup failed" in output) == (0, "degraded", True)
        assert status("--wait-healthy", 0).code == 1
        assert status("--wait-healthy", 0, "--wait-caught-up", 0).code == 2

        for index in {0, 1, 2} - {follower}:
            cluster.kill(index)
        assert status("--wait-caught-up", 0).code == 1
        cluster.kill(follower)
        assert status("--wait-caught-up", 0).code == 3


@pytest.mark.parametrize("limits", [("none", "unlimited"), ("1,200 s", "3")])
def test_queue_options_accept_what_queue_status_prints(cli, limits):
    def configure(time_limit, deliveries):
        options = "--time-limit", time_limit, "--max-deliveries", deliveries
        assert cli("queue", "configure", "printed", "--drop-failed", *options).code == 0
        return re.search(
            r"time limit +(.*)\nmax deliveries +(.*)", cli("queue", "status", "printed").out
        ).groups()

    assert configure("5", "5") == ("5 s", "5")
    assert configure(*limits) == limits
    assert cli("queue", "configure", "printed", "--unused-ttl", "never", "--maxsize", "None").code == 0
    assert cli("queue", "configure", "printed", "--retry-delay", "none").code == 2


def test_cli_warns_about_port_without_host(raftcoord):
    with mock.patch.object(Admin, "members", return_value=[]):  # so that the number is not dialled
        done = raftcoord("member", "list", "--address", "127.0.0.1:7400,7492")
    assert done.code == 0
    assert re.fullmatch(r"warning: .*HOST:7492\n", done.err)


def test_json_option_prints_strict_json(cli, client):
    value, jobs = [math.nan, -math.inf], Queue("nan/jobs", client=client)
    Variable("nan/x", client).set(value)
    jobs.put_many([value, value])
    with jobs.claim():
        for line in (
            "ls nan/ --kind variable --values",
            "queue items nan/jobs",
            "queue items nan/jobs --claimed",
        ):
            assert parse_json(cli(*line.split(), "--json").out)["value"] == ["NaN", "-Infinity"]


def test_quota_warns_about_prefix_outside_namespace(cli):
    for words in (("set", "jobs/", "1Gi"), ("remove", "jobs/")):
        done = cli("--namespace", "shop", "quota", *words)
        assert (done.code, "the quota of shop/" in done.err) == (0, True)
    assert not cli("--namespace", "shop/eu", "quota", "set", "shop/", "1Gi").err


def test_suggested_commands_work_when_pasted(raftcoord, tmp_path):
    def run(line):
        with mock.patch.dict(os.environ):  # --token-file sets a variable
            return raftcoord(*shlex.split(line))

    def paste(line):
        done = run(line)
        pasted = run(re.search(r"(?:`|: )raftcoord ([^`\n]+)", done.out + done.err)[1])
        assert pasted.code == 0, pasted
        return pasted.out

    with LocalCluster(1, data_dir=tmp_path / "data") as cluster:
        config, file = f"--config '{tmp_path}/data/replica-0/config.toml'", tmp_path / "my token"
        file.write_text(run(f"token add me --write '*' {config}").out)
        me = f"--address {cluster.address} --token-file '{file}'"
        shop = f"{me} --namespace shop"
        run(f"{shop} queue put jobs 1")
        assert "Resumed" in paste(f"{shop} queue pause jobs")
        for line in (f"{shop} queue status other", f"{shop} rm other", f"{me} ls shop/"):
            assert " jobs" in paste(line)
        assert "shop/" in paste(f"quota remove none/ {config}")
        assert "--token-file" not in run(f"{me} token list").err
        assert "enforced" in paste(f"auth observe {config}")
