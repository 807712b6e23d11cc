"""The obvious commands lose no data: `topic publish`, `rm`, and `copy-from` after a wrong `rm`."""

import io
import json
import subprocess
from contextlib import closing

import pytest

from raftcoord import Admin, Client, Election, Latch, Pub, Queue, Semaphore, Service, Variable
from raftcoord.cli.app import run
from tests.integration.processes import CLI

pytestmark = pytest.mark.slow


def test_cli_publish_keeps_omitted_limits(cli, client):
    pub = Pub("orders", client, retention_count=2)
    pub.put_many(["a", "b"])
    for options in ((), ("--retain-for", "1h"), ("--retain-for", "0")):
        assert cli("topic", "publish", "orders", "c", *options).code == 0
        assert len(range(*pub.status()[:2])) == 2


def test_cli_rm_keeps_and_reports_objects_in_use(cli, client, monkeypatch):
    Queue("team/jobs", client=client).put_many(range(3))
    Latch(1, "team/done", client).count_down()
    with Semaphore(1, "team/idle", client):
        pass
    service, election = Service("team/web", client=client), Election("team/leader", client=client)
    with service.register("h:80"), election, Semaphore(1, "team/busy", client):
        monkeypatch.setattr("sys.stdin", io.StringIO("y\n"))
        done = cli("rm", "--prefix", "team/")
        assert done.out.endswith("deleted 1 latch, 1 semaphore, 1 queue\n")
        assert "team/jobs  3 items" in done.err
        assert "including 3 queue items?" in done.err
        assert "kept 1 semaphore, 2 variables: in use" in done.err
        assert len(service.addresses()) == 1
        assert cli("rm", "team/busy", "--yes").code == 1


def test_cli_warns_about_replaced_queue_option(cluster, client):
    Queue("resized", 1, client).put(1)
    Queue("resized", client=client).configure(maxsize=5)
    command = [*CLI, "--address", cluster.address, "queue", "put", "resized", "2", "--maxsize", "1"]
    [warning] = subprocess.run(command, capture_output=True, text=True, check=True).stderr.splitlines()
    assert "ignoring maxsize=1, because queue 'resized' was reconfigured with maxsize=5" in warning


def test_cli_rm_keeps_counting_latch(cli, client, monkeypatch):
    parts = Latch(3, "import/parts", client)
    parts.count_down(2)
    assert "kept 1 latch: in use" in cli("rm", "--prefix", "import/").err
    assert cli("rm", "import/parts", "--yes").code == 1
    assert parts.count_down() == 0
    monkeypatch.setattr("click.confirm", lambda *_, **__: (parts.delete(), parts.count_down()))
    assert cli("rm", "import/parts").code == 1  # it started again during the prompt
    assert cli("rm", "import/parts", "--yes", "--force").out == "deleted 1 latch\n"
    parts.count_down()
    assert cli("rm", "import/parts", "--yes", "--kind", "latch").out == "deleted 1 latch\n"
    parts.count_down(3)
    assert cli("rm", "import/parts", "--yes").out == "deleted 1 latch\n"


def test_cli_rm_deletes_named_ephemeral_variable_with_warning(cli, client):
    variable = Variable("flags/draining", client)
    variable.set(1, ephemeral=True)
    done = cli("rm", "flags/draining", "--yes")
    assert (done.code, done.out) == (0, "deleted 1 variable\n")
    assert "warning: flags/draining was an ephemeral variable" in done.err
    assert variable.get(default=None) is None


def test_cli_copy_from_undoes_rm(cli, cluster, client, tmp_path):
    file = str(tmp_path / "store.backup")
    Variable("shop/price", client).set(7)
    Queue("shop/jobs", client=client).put_many(range(3))
    offset = Pub("shop/news", client).put("hello")
    Admin(cluster.address, secret=cluster.secret).backup(file)
    cli("rm", "--prefix", "shop/", "--yes")
    copy = ("copy-from", file, "--prefix", "shop/")
    assert cli(*copy, "--dry-run").out.startswith("would copy 1 queue, 3 queue items, 1 variable from")
    assert cli(*copy).out.endswith("left out 1 topic: only variables and queues are copied\n  shop/news\n")
    assert cli(*copy).out.startswith("copied nothing")
    assert [info.name for info in client.names("shop/")] == ["shop/jobs", "shop/price"]
    assert Queue("shop/jobs", client=client).get(batch=True) == [0, 1, 2]
    records = [json.loads(line) for line in cli(*copy, "--jsonl").out.splitlines()]
    assert [record["value"] for record in records if "value" in record] == [7, 0, 1, 2, "hello"]
    assert records[-1]["offset"] == offset


def test_cli_copy_from_fails_if_selection_cannot_be_copied(cli, cluster, client, tmp_path):
    file = str(tmp_path / "store.backup")
    Pub("feed/news", client).put("hello")
    Latch(2, "feed/done", client).count_down()
    Admin(cluster.address, secret=cluster.secret).backup(file)
    copy = ("copy-from", file, "--prefix", "feed/")
    for arguments in ((*copy, "--kind", "topic"), copy, ("copy-from", file, "feed/news", "--dry-run")):
        done = cli(*arguments)
        assert (done.code, done.out) == (1, "")
        assert "only variables and queues can be copied" in done.err
        assert "--jsonl" in done.err
    assert "hello" in cli(*copy, "--kind", "topic", "--jsonl").out


def test_cli_says_when_prefix_is_namespace(cluster, tmp_path, capsys):
    file = str(tmp_path / "store.backup")
    with closing(Client(cluster.address, namespace="billing", set_as_default=False)) as client:
        Variable("x", client).set(1)
    Admin(cluster.address, secret=cluster.secret).backup(file)
    for command in (["ls"], ["rm", "--prefix"], ["copy-from", file, "--prefix"]):
        assert run(["--address", cluster.address, *command, "billing/"]) == int(command != ["ls"])
        assert "--namespace billing" in capsys.readouterr().err


def test_cli_copy_from_lets_operator_choose_for_non_empty_queues(cli, cluster, client, tmp_path):
    file = str(tmp_path / "store.backup")
    drained, cleared = Queue("pay/drained", client=client), Queue("pay/cleared", client=client, maxsize=9)
    drained.put("paid")
    cleared.put("lost")
    cleared.pause()
    Admin(cluster.address, secret=cluster.secret).backup(file)
    drained.claim().ack()
    cleared.clear()
    cleared.resume()
    for queue in (drained, cleared):
        queue.put("new")
    copy = ("copy-from", file, "--prefix", "pay/")
    preview = cli(*copy, "--dry-run")
    assert preview.err.startswith("warning: would append to 1 queue")
    assert preview.err.endswith("  pay/drained\n")
    assert "--non-empty append" in preview.out
    assert cli(*copy, "--non-empty", "skip").out.startswith("copied nothing")
    assert "paused 1 queue" in cli("copy-from", file, "pay/cleared", "--non-empty", "append").err
    assert cleared.resume()
    assert (drained.get(batch=True), cleared.get(batch=True)) == (["new"], ["new", "lost"])
