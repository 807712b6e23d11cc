"""Finding and controlling jobs with `raftcoord queue status`, `take-back`, `cancel`, `pause` and others."""

import json
import re
from contextlib import closing

import pytest

from raftcoord import Admin, Client, Queue
from tests.integration import processes

pytestmark = pytest.mark.slow


HANG = ("sh", "-c", "trap 'echo stopped; exit' TERM; echo up; sleep 30 & wait")


def test_items_lists_claims_and_ids_only_on_request(cli, client):
    jobs = Queue("listed", client=client)
    jobs.put_many(["running", "waiting"])
    with jobs.claim() as claim:
        assert cli("queue", "items", "listed") == (0, '"waiting"\n', "")
        assert cli("queue", "items", "listed", "--ids").out == f'{next(jobs.items()).job_id}  "waiting"\n'
        _, row = cli("queue", "items", "listed", "--claimed").out.splitlines()
        assert re.fullmatch(rf'{claim.fence} +tester +\d+ s +unlimited +1 +"running"', row)
        row = json.loads(cli("queue", "items", "listed", "--claimed", "--json").out)
        assert row.items() >= {"fence": claim.fence, "worker": "tester", "value": "running"}.items()
        assert cli("queue", "items", "listed", "--claimed", "--delayed").code == 2


@pytest.mark.parametrize(
    "command",
    ["status", "pause", "resume", "take-back 1", "cancel --key k", "reschedule --key k --delay 1"],
)
def test_mistyped_queue_name_fails_and_creates_nothing(cli, client, command):
    Queue("invoices", client=client).put(1)
    word, *rest = command.split()
    code, out, err = cli("queue", word, "invoicse", *rest)
    assert (code, out) == (1, "")
    assert "Did you mean 'invoices'?" in err
    assert not Queue("invoicse", client=client).status().exists


def test_cancel_and_reschedule_change_one_item_or_say_too_late(cli, client):
    jobs = Queue("orders", client=client)
    for key in "abcd":
        jobs.put(key, key=key)
    first = json.loads(cli("queue", "items", "orders", "--ids", "--json", "--limit", "1").out)["id"]
    assert cli("queue", "cancel", "orders", first).code == 0
    code, _, err = cli("queue", "cancel", "orders", first)
    assert (code, "too late" in err) == (1, True)
    assert cli("queue", "reschedule", "orders", "--key", "b", "--delay", "1h").code == 0
    assert [(item.value, item.due_in_s is None) for item in jobs.items()] == [
        ("c", True),
        ("d", True),
        ("b", False),
    ]
    with jobs.claim() as claim:
        code, _, err = cli("queue", "cancel", "orders", "--key", "c")
        assert (code, "too late: tester" in err, f"take-back orders {claim.fence}" in err) == (1, True, True)
    for selection in ((), ("d",), (first, "--key", "d")):
        assert cli("queue", "cancel", "orders", *selection).code == 2


def test_pause_and_resume_are_idempotent_and_shown(cli, client):
    jobs = Queue("mail", client=client)
    assert cli("queue", "pause", "mail", "--create").code == 0
    jobs.put(1)
    assert "already paused" in cli("queue", "pause", "mail").out
    assert cli("queue", "claim", "mail", "--timeout", "0", "--", "true").code == 124
    assert re.match(r"Paused: .*queue resume mail\n", cli("queue", "status", "mail").out, re.DOTALL)
    assert json.loads(cli("top", "--json").out)["stopped_queues"] == [{"name": "mail", "state": "paused"}]
    assert cli("queue", "resume", "mail") == (0, "Resumed queue 'mail'.\n", "")
    assert "was not paused" in cli("queue", "resume", "mail").out
    assert cli("queue", "status", "mail").out.startswith("No consumers: ")


def test_take_back_says_when_item_is_dropped_or_claim_has_ended(cli, client):
    jobs = Queue("once", client=client, deliveries_max=1, dead_letter=False)
    jobs.put("item")
    fence = jobs.claim().fence
    assert "end it and drop its item" in cli("queue", "status", "once").out
    code, out, err = cli("queue", "take-back", "once", 1, fence)
    assert (code, "so it was dropped" in out, "fencing token 1;" in err) == (1, True, True)
    assert jobs.unfinished() == 0


def test_claim_stops_command_at_time_limit_and_next_claim_works(cli, client):
    jobs = Queue("limited", client=client)
    jobs.put("item")
    claim = "queue", "claim", "limited", "--retry-delay", "0"
    code, out, err = cli(*claim, "--time-limit", "1s", "--", *HANG)
    assert (code, "time limit" in err) == (125, True)
    assert out != "up\n"  # on a slow machine, it may be stopped before it prints anything
    assert "timed out" in str(next(jobs.items()).last_failure)
    assert cli("queue", "configure", "limited", "--time-limit", "0").code == 0
    assert cli(*claim, "--", "sh", "-c", "sleep 0.4; cat") == (0, '"item"\n', "")


def test_claim_stops_command_that_is_taken_back(cli, cluster, client):
    jobs = Queue("hung", client=client)
    jobs.put("item")
    with processes.started("--address", cluster.address, "queue", "claim", "hung", "--", *HANG) as worker:
        assert worker.stdout.readline() == "up\n"
        (claim,) = jobs.claimed()
        assert f"process {worker.pid} " in cli("queue", "take-back", "hung", claim.fence).err
        assert (worker.stdout.readline(), worker.wait(60)) == ("stopped\n", 125)


def test_copy_from_and_its_export_keep_time_limit(cli, cluster, tmp_path):
    file = str(tmp_path / "store.backup")
    assert cli("queue", "put", "saved/jobs", "1", "--time-limit", "90s").code == 0
    Admin(cluster.address, secret=cluster.secret).backup(file)
    with closing(Client(cluster.address, set_as_default=False)) as client:
        Queue("saved/jobs", client=client).delete()
    copy = "copy-from", file, "--prefix", "saved/"
    assert json.loads(cli(*copy, "--jsonl").out.splitlines()[0])["options"] == {"time_limit_ms": 90_000}
    assert cli(*copy).code == 0
    status = json.loads(cli("queue", "status", "saved/jobs", "--json").out)
    assert (status["time_limit_s"], status["ready"]) == (90, 1)


@pytest.mark.parametrize("key", [7, -7, 2**64 - 1])
def test_key_option_finds_string_then_integer(cli, client, key):
    jobs = Queue(f"numbered{key}", client=client)
    jobs.put("integer", key=key)
    jobs.put("string", key=str(key))
    selection = jobs.name, "--key", key
    for other in (f"0{key}", "9" * 20):
        assert cli("queue", "cancel", jobs.name, "--key", other).code == 1
    assert cli("queue", "cancel", *selection).code == 0
    assert cli("queue", "reschedule", *selection, "--delay", 0).code == 0
    claim = jobs.claim()
    assert claim.value == "integer"
    assert "too late: " in cli("queue", "cancel", *selection).err
    claim.ack()
    jobs.put("again", key=key)
    assert (cli("queue", "cancel", *selection).code, jobs.qsize()) == (0, 0)
