"""Output, exit codes and one-line errors of `raftcoord variable`, `queue` and `status`."""

import io
import json
import re
import shlex
import subprocess
import sys
import tempfile
import threading
import time
from concurrent.futures import ThreadPoolExecutor

import click
import pytest

from raftcoord import UNSET, Barrier, Client, Lock, LockLost, Queue, Variable
from raftcoord.cli import app, options
from raftcoord.cli.app import run
from raftcoord.local.local_cluster import LocalCluster
from raftcoord.version import __version__
from tests.integration.processes import Run

REFUSED = "refused:1"  # placeholder for the `refused_address` fixture


def test_cli_variable_commands_set_get_and_delete(cli: Run, client: Client) -> None:
    assert cli("variable", "set", "answer", '{"n": 42}').code == 0
    assert Variable("answer", client=client).get(timeout=0) == {"n": 42}
    shown = cli("variable", "get", "answer")
    assert (shown.code, json.loads(shown.out)) == (0, {"n": 42})
    assert cli("variable", "delete", "answer").code == 0
    again = cli("variable", "delete", "answer")
    assert (again.code, again.err) == (1, "raftcoord: variable 'answer' is not set\n")


def test_cli_namespace_option_matches_client_namespace(cli: Run, cluster: LocalCluster) -> None:
    with Client(cluster.address, namespace="tests/17", set_as_default=False) as program:
        Variable("apart", client=program).set(1)
    inside = ("--namespace", "tests/17", "variable", "get", "apart")
    assert cli(*inside).out == "1\n"
    assert cli(*inside[2:]).code == 1


def test_cli_raw_option_skips_json_conversion(cli: Run, client: Client) -> None:
    cli("variable", "set", "--raw", "text", "42")
    assert Variable("text", client=client).get(timeout=0) == "42"
    assert cli("variable", "get", "text").out == '"42"\n'
    assert cli("variable", "get", "--raw", "text").out == "42\n"
    Variable("text", client=client).set(b"\x00bytes")
    assert cli("variable", "get", "--raw", "text").out == "\x00bytes"


def test_cli_variable_set_keeps_a_commit_hash_and_refuses_a_version(cli: Run) -> None:
    assert cli("variable", "set", "commit", "77950e8") == (0, "", "")
    assert cli("variable", "get", "commit").out == '"77950e8"\n'
    refused = cli("variable", "set", "version", "3.10")
    assert (refused.code, refused.out) == (2, "")
    assert "would become 3.1: pass --raw for text, or --json for a number" in refused.err
    assert cli("variable", "set", "--json", "version", "3.10") == (0, "", "")
    assert cli("variable", "add", "version", "0.00") == (0, "3.1\n", "")
    assert cli("variable", "set", "--raw", "version", "3.10") == (0, "", "")


def test_cli_status_needs_no_temporary_directory(cli: Run, monkeypatch: pytest.MonkeyPatch) -> None:
    with monkeypatch.context() as patch:  # pytest needs the directory for its teardown
        patch.setattr(tempfile, "tempdir", None)
        patch.setattr(tempfile, "_candidate_tempdir_list", list)
        with pytest.raises(FileNotFoundError, match="No usable temporary directory"):
            tempfile.gettempdir()
        assert cli("status").code == 0


def test_cli_variable_get_exits_1_if_unset(cli: Run) -> None:
    missing = cli("variable", "get", "missing", "--timeout", "200ms")
    assert (missing.code, missing.out) == (1, "")
    assert missing.err == "raftcoord: variable 'missing' was not set within 0.2 s\n"


def test_cli_variable_set_with_ttl_expires(cli: Run, client: Client) -> None:
    variable = Variable("brief", client=client)
    assert cli("variable", "set", "brief", "1", "--ttl", "1h").code == 0
    value, revision = variable.get_versioned(timeout=0)
    assert value == 1
    assert cli("variable", "set", "brief", "2", "--ttl", "100ms").code == 0
    seen = variable.next_change(revision, timeout=60)
    while seen.value is not UNSET:
        assert seen.value == 2
        seen = variable.next_change(seen.revision, timeout=60)


def test_cli_variable_watch_prints_changes_and_deletion(
    raftcoord: Run, cluster: LocalCluster, client: Client
) -> None:
    variable = Variable("followed", client=client)
    variable.set("first")
    command = [sys.executable, "-m", "raftcoord.cli", "--address", cluster.address]
    with subprocess.Popen(
        [*command, "variable", "watch", "followed", "--count", "3"], stdout=subprocess.PIPE, text=True
    ) as watch:
        assert watch.stdout is not None
        assert json.loads(watch.stdout.readline())["value"] == "first"
        variable.set((1, 2))
        assert json.loads(watch.stdout.readline())["value"] == [1, 2]
        variable.delete()
        assert json.loads(watch.stdout.readline()) == {"revision": 0, "deleted": True}
        assert watch.wait(60) == 0


def test_cli_queue_items_lists_without_consuming(cli: Run, client: Client) -> None:
    source = Queue("shown", client=client, deliveries_max=1, dead_letter="letters")
    source.put_many(["bad", "a\x1b[31m"])
    source.put("urgent", priority=2, key="k", headers={"from": "web"})
    with source.claim() as claim:
        claim.nack(0, reason="two\nlines\x1b[31m")
    source.put("later", delay="10m")
    assert cli("queue", "items", "shown").out == '"bad"\n"a\\u001b[31m"\n"later"  due in 9 min\n'
    assert "failed" not in cli("queue", "items", "shown", "--dead-letters").out
    letters = cli("queue", "items", "shown", "--dead-letters", "--details")
    value, _, failure = letters.out.partition("  failed ")
    assert value == '"urgent"  priority 2  key k  headers {"from": "web"}'
    assert failure.endswith(" ago on tester: two\\nlines\\u001b[31m\n")
    (line,) = cli("queue", "items", "shown", "--json", "--limit", "1").out.splitlines()
    first = next(Queue("shown", client=client).items())
    assert json.loads(line) == {
        "job_id": first.job_id,
        "enqueued_at": first.enqueued_at and first.enqueued_at.isoformat(),
        "value": "bad",
        "priority": 0,
        "headers": {},
        "key": None,
        "deliveries": 0,
        "due_in_s": None,
        "expires_in_s": None,
    }
    assert source.qsize() == 3
    assert "has no dead-letter queue" in cli("queue", "items", "letters", "--dead-letters").err


def test_cli_queue_hints_lead_to_dead_letters_and_requeue(cli: Run, client: Client) -> None:
    def follow(hint: str) -> list[str]:
        return shlex.split(hint.partition(": raftcoord ")[2])

    jobs = Queue("my jobs", client=client, deliveries_max=1, dead_letter="my letters")
    jobs.put_many([1, 2], priority=4)
    with pytest.raises(KeyError), jobs.claim():
        raise KeyError("id")
    with Client(client.addresses, name="quitter", set_as_default=False) as other:
        Queue("my jobs", client=other).claim()
    letters = cli(*follow(cli("queue", "items", "my jobs").err), "--details")
    assert re.sub(r"failed \d+ \w+ ago|File .*, in", "…", letters.out).splitlines() == [
        "1  priority 4  … on tester: KeyError: 'id'",
        "    … test_cli_queue_hints_lead_to_dead_letters_and_requeue",
        "2  priority 4  … on quitter: the worker's session ended before it acknowledged the item",
    ]
    row = json.loads(cli("queue", "items", "my letters", "--json", "--limit", "1").out)
    assert (row["last_failure"]["error_type"], row["last_failure"]["message"]) == ("KeyError", "'id'")
    assert follow(cli("queue", "items", "my letters").err) == follow(letters.err)
    assert "it is the dead-letter queue of 'my jobs'" in cli("queue", "requeue", "my letters").err
    requeued = cli(*follow(letters.err), "--limit", "1")
    assert requeued.out == "Requeued 1 dead letter from 'my letters' to 'my jobs'.\n"
    Queue("other jobs", client=client).configure(deliveries_max=1, dead_letter="my letters")
    assert "queue 'other jobs' shares the dead-letter queue" in cli(*follow(letters.err)).err
    jobs.configure(maxsize=1)
    full = cli(*follow(letters.err), "--force")
    assert (full.code, "Requeued 0 of 1 dead letters" in full.err) == (1, True)
    assert jobs.get() == 1
    assert cli(*follow(letters.err), "--force").code == 0
    assert [(item.value, item.priority) for item in jobs.items()] == [(2, 4)]


def test_cli_queue_commands_put_size_and_get(cli: Run, client: Client) -> None:
    assert cli("queue", "put", "jobs", "1", "two", "[3]").code == 0
    assert cli("queue", "size", "jobs").out == "3\n"
    assert cli("queue", "get", "jobs").out == "1\n"
    assert cli("queue", "get", "jobs", "--all").out == '"two"\n[3]\n'
    assert Queue("jobs", client=client).qsize() == 0
    empty = cli("queue", "get", "jobs", "--timeout", "0.1")
    assert (empty.code, empty.err) == (1, "raftcoord: queue 'jobs' had too few items within 0.1 s\n")


def test_cli_parses_negative_numbers_as_values_not_options(cli: Run, client: Client) -> None:
    assert cli("variable", "set", "below 0", "-5").code == 0
    assert Variable("below 0", client=client).get() == -5
    assert cli("variable", "set", "below 0", "--", "-v").code == 0
    assert Variable("below 0", client=client).get() == "-v"
    assert cli("variable", "set", "below 0", "1").code == 0
    assert cli("variable", "add", "below 0", "-3").out == "-2\n"
    assert cli("queue", "put", "below 0", "-5", "1", "-1.5e3").code == 0
    assert Queue("below 0", client=client).get(batch=True) == [-5, 1, -1500.0]
    assert cli("topic", "publish", "below 0", "-7", "--raw").code == 0


def test_cli_shell_completion_suggests_commands_and_options(
    raftcoord: Run, monkeypatch: pytest.MonkeyPatch, capfd: pytest.CaptureFixture[str]
) -> None:
    for shell in ("bash", "zsh", "fish"):
        assert "_RAFTCOORD_COMPLETE" in raftcoord("completion", shell).out
    assert raftcoord("completion", "cmd").code == 2
    monkeypatch.setenv("_RAFTCOORD_COMPLETE", "bash_complete")
    for words, expected in (("raftcoord vari", "variable"), ("raftcoord lock door --time", "--timeout")):
        monkeypatch.setenv("COMP_WORDS", words)
        monkeypatch.setenv("COMP_CWORD", str(words.count(" ")))
        with pytest.raises(SystemExit):
            run([])
        assert capfd.readouterr().out == f"plain,{expected}\n"


def test_cli_queue_put_supports_delay_and_deduplication_key(cli: Run) -> None:
    def queue(*arguments: str) -> tuple[int, str]:
        result = cli("queue", *arguments)
        assert result.err == ""
        return result.code, result.out

    assert queue("put", "scheduled", "1", "--delay", "1h", "--key", "k") == (0, "")
    assert queue("put", "scheduled", "2", "--key", "k") == (0, "")
    assert queue("put", "scheduled", "3", "4") == (0, "")
    assert queue("size", "scheduled") == (0, "3\n")
    assert queue("get", "scheduled", "--all") == (0, "3\n4\n")


def test_cli_queue_configure_changes_options_for_all_clients(cli: Run) -> None:
    put = ("queue", "put", "shared", "1", "--maxsize")
    assert cli(*put, "1").code == 0
    refused = cli(*put, "2")
    assert refused.code == 1
    assert "queue 'shared': another client has set maxsize to 1" in refused.err
    assert cli("queue", "configure", "shared", "--retry-delay", "1s").code == 0
    claim = ("queue", "claim", "shared", "--retry-delay", "2s", "--", "true")
    refused = cli(*claim)
    assert (refused.code, "set retry_delay to 1 s" in refused.err) == (124, True)  # no command was started
    buried = ("queue", "claim", "shared", "--dead-letters", "dead", "--", "true")
    changes = ("--maxsize", "2", "--max-deliveries", "3", "--drop-failed")
    assert cli("queue", "configure", "shared", *changes).code == 0
    assert cli(*buried).code == 0
    assert cli(*put, "2").code == 0


def test_cli_queue_put_exits_1_if_full(cli: Run) -> None:
    put = ("queue", "put", "--maxsize", "1", "bounded")
    assert cli(*put, "a").code == 0
    full = cli(*put, "b")
    assert (full.code, full.err) == (1, "raftcoord: queue 'bounded' is full\n")


@pytest.mark.parametrize(
    ("arguments", "code", "text"),
    [
        (("variable", "get", "x"), 3, "no cluster found: run `raftcoord up`, pass --address"),
        (("status",), 3, "no cluster"),
        (("lock", "x", "--", "true"), 3, "no cluster"),
        (("queue", "claim", "x", "--", "true"), 3, "no cluster"),
        (("--address", "nonsense:port", "variable", "get", "x"), 2, "invalid port 'port' in address"),
        (("--address", REFUSED, "variable", "get", "x"), 3, REFUSED),
        (("--address", REFUSED, "lock", "x", "--", "true"), 3, REFUSED),
        (("--address", REFUSED, "variable", "get", "x", "--timeout", "soon"), 2, "not a duration"),
        (("--address", REFUSED, "queue", "get", "x", "--all", "--count", "2"), 2, "mutually exclusive"),
        (("variable", "get"), 2, "Missing argument 'NAME'"),
        (("no-such-command",), 2, "No such command 'no-such-command'. Commands of `raftcoord`: "),
        (
            ("queue", "no-such-command"),
            2,
            "Commands of `raftcoord queue`: cancel, claim, clear, configure, get,",
        ),
        (("get", "x"), 2, "Did you mean `raftcoord queue get` or `raftcoord variable get`?"),
        (("variable", "list"), 2, "Did you mean `raftcoord ls`? Commands of `raftcoord variable`: "),
        (("queue", "close", "x"), 2, "Did you mean `raftcoord rm`?"),
        (("queue", "length", "x"), 2, "Did you mean `raftcoord queue size`?"),
        (("member", "add", "r4"), 2, "Example: `raftcoord member add r4 --peer host4:7401`"),
        ((), 2, "Missing command. Commands of `raftcoord`: "),
        (("queue",), 2, "Missing command. Commands of `raftcoord queue`: "),
        (("lock", "x"), 2, "Missing COMMAND. Put the COMMAND after --"),
        (("lock", "x", "./report.sh"), 2, "(./report.sh). Put the COMMAND after --"),
        (("lock", "x", "./report.sh", "--full"), 2, "Put the COMMAND after --"),
        (("semaphore", "run", "x", "./report.sh"), 2, "Put the COMMAND after --"),
        (("variable", "set", "x", "--rawww"), 2, "--rawww"),
        (("queue", "put", "x", "--stdin", "1"), 2, "not both"),
        (("queue", "put", "x"), 2, "Missing argument"),
        (("queue", "put", "x", "-"), 2, "use --stdin"),
        (("topic", "publish", "x"), 2, "Missing argument"),
        (("queue", "put", "x", "--stdin", "--key", "k"), 2, "--key requires a single VALUE"),
        (("queue", "put", "x", "--stdin", "--encoding", "none"), 2, "'none' is not a known text encoding"),
        (("variable", "set", "x", "-", "--encoding", "hex"), 2, "'hex' is not a known text encoding"),
        (("queue", "put", "x", "-5", "-v"), 2, "No such option"),
        (("--address", REFUSED, "queue", "claim", "x", "--", "true"), 3, REFUSED),
        (("queue", "claim", "x"), 2, "COMMAND"),
        (("queue", "claim", "x", "true"), 2, "unexpected extra argument"),
        (("queue", "put", "x", "1", "2", "--key", "k"), 2, "--key requires a single VALUE"),
        (("queue", "configure", "x"), 2, "at least one option"),
        (("rwlock", "read", "x"), 2, "COMMAND"),
        (("multilock", "x", "true"), 2, "COMMAND"),
        (("multilock", "--", "true"), 2, "Missing argument 'NAME...'"),
        (("multilock", "x", "y", "--num-locks", "3", "--", "true"), 2, "number of distinct names"),
        (("multilock", "--status", "x", "--", "true"), 2, "--status cannot be combined with a COMMAND"),
    ],
)
def test_cli_reports_errors_in_one_line_with_exit_code(
    raftcoord: Run,
    monkeypatch: pytest.MonkeyPatch,
    refused_address: str,
    arguments: tuple[str, ...],
    code: int,
    text: str,
) -> None:
    monkeypatch.setattr(options, "CONNECT_TIMEOUT_S", 0.2)  # waiting longer would not help
    failed = raftcoord(*(refused_address if word == REFUSED else word for word in arguments))
    assert failed.code == code, failed
    assert failed.out == ""
    assert failed.err.startswith("raftcoord: ")
    assert failed.err.count("\n") == 1
    assert text.replace(REFUSED, refused_address) in failed.err


@pytest.mark.parametrize(
    ("arguments", "text"),
    [
        (("variable", "set", "", "1"), "must not be empty"),
        (("variable", "set", "x" * 600, "1"), "exceeds the limit"),
        (("variable", "set", "x", "99999999999999999999"), "64 bits"),
        (("variable", "set", "x", "1", "--ttl", "0"), "greater than 0"),
    ],
)
def test_cli_reports_invalid_names_and_values_in_one_line(
    cli: Run, arguments: tuple[str, ...], text: str
) -> None:
    failed = cli(*arguments)
    assert failed.code in (1, 2)
    assert failed.err.count("\n") == 1
    assert text in failed.err


def test_every_cli_command_has_help(raftcoord: Run) -> None:
    commands: list[tuple[tuple[str, ...], click.Command]] = [((), app.cli)]
    for path, command in commands:  # subcommands are appended during the loop
        shown = raftcoord(*path, "--help")
        assert (shown.code, "sage: raftcoord" in shown.out) == (0, True), shown
        if isinstance(command, click.Group):
            commands += [((*path, name), one) for name, one in command.commands.items()]
    assert len(commands) > 40


def test_cli_version_option_prints_package_version(raftcoord: Run) -> None:
    assert raftcoord("--version").out == f"raftcoord {__version__}\n"


def test_cli_status_lists_replicas_and_exit_code_reflects_health(
    raftcoord: Run, raftcoord_cluster: LocalCluster, raftcoord_client: Client
) -> None:
    cluster = raftcoord_cluster
    Variable("counted", client=raftcoord_client).set(1)
    shown = raftcoord("status", "--json", address=cluster.address)
    summary = json.loads(shown.out)
    leader = cluster.leader()
    assert shown.code == 0
    assert summary["leader"] == cluster.status(leader)["name"]
    assert summary["leader_address"] == cluster.addresses[leader]
    assert summary["sessions"] >= 1
    assert sum(summary["objects"].values()) >= 1
    assert [row["reachable"] for row in summary["replicas"]] == [True] * 3
    assert all(row["lag"] >= 0 for row in summary["replicas"])

    cluster.kill(leader)
    cluster.leader()
    degraded = raftcoord("status", address=cluster.address)
    assert degraded.code == 0
    assert degraded.out.startswith("DEGRADED: ")
    assert "unreachable" in degraded.out

    cluster.kill(cluster.leader())
    assert raftcoord("status", "--json", address=cluster.address).code in (0, 1)
    cluster.kill(next(index for index in range(3) if cluster.pid(index)))
    unreachable = raftcoord("status", "--json", address=cluster.address)
    assert unreachable.code == 3
    assert json.loads(unreachable.out)["reachable"] == 0
    cluster.heal()


@pytest.mark.parametrize("missing", ["click", "rich"])
def test_cli_without_extra_prints_install_command(missing: str, cluster: LocalCluster) -> None:
    script = f"import sys; sys.modules[{missing!r}] = None; from raftcoord.cli import main; main()"
    failed = subprocess.run(
        [sys.executable, "-c", script, "status", "--address", cluster.address],
        capture_output=True,
        text=True,
        check=False,
    )
    assert failed.returncode == 2
    assert failed.stderr == (
        'raftcoord: the CLI needs extra packages: run pip install ".[cli]" in a clone of raftcoord\n'
    )


def test_cli_ls_and_rm_list_and_delete_objects(
    cli: Run, client: Client, monkeypatch: pytest.MonkeyPatch
) -> None:
    Variable("old/a", client=client).set({"x": 1})
    Queue("old/b", client=client).put(1)
    lock = Lock("old/b", client=client)
    lock.acquire()
    listed = cli("ls", "old/", "--json", "--values")
    assert [
        (line["name"], line["kind"], line.get("value")) for line in map(json.loads, listed.out.splitlines())
    ] == [
        ("old/a", "variable", {"x": 1}),
        ("old/b", "queue", None),
        ("old/b", "lock", None),
    ]
    lines = cli("ls", "old/").out.splitlines()
    assert re.fullmatch(r"lock +\d+  old/b  held by tester for \d+ s", lines[2])
    monkeypatch.setattr("sys.stdin", io.StringIO())  # as in an unattended job
    asked = cli("rm", "--prefix", "old/")
    assert (asked.code, "Delete 1 variable, 1 queue with the prefix old/" in asked.err) == (1, True)
    assert "pass --yes to skip the confirmation" in asked.err
    assert cli("rm", "--prefix", "old/", "--yes").out == "deleted 1 variable, 1 queue\n"
    assert [json.loads(line)["kind"] for line in cli("ls", "old/", "--json").out.splitlines()] == ["lock"]
    assert cli("rm", "--prefix", "old/", "--yes").code == 1
    assert cli("rm", "--prefix", "", "--yes").code == 2
    assert cli("rm", "--prefix", "old", "--yes").code == 2
    with pytest.raises(ValueError, match="slash"):
        client.names("old")
    for name in ("jobs", "jobs2"):
        Queue(name, client=client).put(1)
    assert cli("rm", "jobs", "--yes").out == "deleted 1 queue\n"
    assert (
        cli("rm", "jobs", "--yes").code,
        cli("rm").code,
        cli("rm", "a", "--prefix", "b/").code,
    ) == (1, 2, 2)
    assert Queue("jobs2", client=client).qsize() == 1
    lock.release()


def test_cli_rm_deletes_only_broken_barriers_and_only_on_request(cli: Run, client: Client) -> None:
    broken, waited_for = (Barrier(2, f"rounds/{name}", client=client) for name in ("broken", "waited-for"))
    with ThreadPoolExecutor(1) as pool:
        party = pool.submit(waited_for.wait, timeout=60)
        while not waited_for.status().waiting:
            time.sleep(0.01)
        for force in ([], ["--force"]):
            broken.abort()
            for selection in (["--prefix", "rounds/"], ["rounds/broken"]):
                refusal = cli("rm", *selection, "--yes", *force)
                assert (refusal.code, "pass --kind barrier" in refusal.err) == (1, True)
            assert broken.status().is_broken
            removal = cli("rm", "--prefix", "rounds/", "--kind", "barrier", "--yes", *force)
            assert (removal.code, removal.out) == (0, "deleted 1 barrier\n")
            assert "kept 1 barrier: in use, with waiting parties" in removal.err
            assert [info.name for info in client.names("rounds/")] == [waited_for.name]
            assert cli("rm", "rounds/waited-for", "--kind", "barrier", "--yes", *force).code == 1
        assert (waited_for.wait(timeout=60), party.result()) == (1, 0)


def test_cli_end_session_releases_locks_of_session(
    cluster: LocalCluster, client: Client, capfd: pytest.CaptureFixture[str]
) -> None:
    assert run(["--address", cluster.address, "end-session", "42"]) == 1
    assert "session 42 does not exist" in capfd.readouterr().err
    lost = threading.Event()
    with Client(cluster.address, session_ttl="1h", set_as_default=False) as forgetful:
        lock = Lock("forgotten", client=forgetful, on_lost=lost.set)
        lock.acquire()
        assert run(["--address", cluster.address, "end-session", str(forgetful.session_id)]) == 0
        with Lock("forgotten", client=client).hold(timeout=60):
            assert lost.wait(60)
        with pytest.raises(LockLost):
            lock.release()
        assert Variable("goes on", client=forgetful).add() == 1


def test_cli_queue_put_sets_priority_and_headers(
    cluster: LocalCluster, capfd: pytest.CaptureFixture[str]
) -> None:
    address, put = ["--address", cluster.address], ["queue", "put", "labelled by hand"]
    assert run([*address, *put, "later"]) == 0
    assert run([*address, *put, "first", "--priority", "5", "--header", "from=me=you"]) == 0
    assert run([*address, *put, "once", "--key", "k", "--once-for", "1h"]) == 0
    script = ["--", "sh", "-c", 'echo "$RAFTCOORD_QUEUE_ITEM $RAFTCOORD_QUEUE_HEADERS"']
    assert run([*address, "queue", "claim", "labelled by hand", *script]) == 0
    assert capfd.readouterr().out == '"first" {"from": "me=you"}\n'


def test_cli_end_session_accepts_only_an_unambiguous_name(
    cluster: LocalCluster, capfd: pytest.CaptureFixture[str]
) -> None:
    command, lost = ["--address", cluster.address, "end-session", "twin"], threading.Event()
    assert run(command) == 2
    assert "found no session named 'twin'" in capfd.readouterr().err
    with Client(cluster.address, name="twin", set_as_default=False) as first:
        with Client(cluster.address, name="twin", set_as_default=False):
            assert run(command) == 1
            assert "2 sessions are named 'twin'" in capfd.readouterr().err
        lock = Lock("held by a twin", client=first, on_lost=lost.set)
        lock.acquire()
        assert run(command) == 0
        assert lost.wait(60)
