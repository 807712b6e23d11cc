"""Snoozing, rejecting and acting on one group from the command line, and queues that would drop jobs."""

import json
import shlex

import pytest

from raftcoord import Queue

pytestmark = pytest.mark.slow

OUTCOMES = ("--timeout", "5", "--snooze-on", "75", "0", "--reject-on", "65")


def exits(code):
    return "--", "sh", "-c", f"echo gone >&2; exit {code}"


def values(queue, **options):
    return [item.value for item in queue.items(**options)]


def test_exit_codes_snooze_and_reject(cli, client):
    hooks = Queue("hooks", client=client, deliveries_max=2, dead_letter="hooks-dead", retry_delay=0)
    hooks.put("a", group="anna")
    for _ in range(3):
        assert cli("queue", "claim", "hooks", *OUTCOMES, *exits(75)).code == 75
    assert [(item.value, item.deliveries) for item in hooks.items()] == [("a", 0)]
    assert cli("queue", "claim", "hooks", *OUTCOMES, *exits(65)).code == 65
    [letter] = hooks.dead_letters().items()
    assert (letter.last_failure.cause, letter.last_failure.message) == ("rejected", "exit code 65: gone")
    hooks.put("b")
    assert cli("queue", "claim", "hooks", *OUTCOMES, *exits(1)).code == 1
    assert [(item.value, item.deliveries) for item in hooks.items()] == [("b", 1)]


def test_snooze_beyond_the_ttl_is_a_failure(cli, client):
    brief = Queue("brief", client=client)
    brief.put("a", ttl="10m")
    code, _, err = cli("queue", "claim", "brief", "--snooze-on", "75", "1h", *exits(75))
    assert (code, "counts as failed" in err) == (75, True)
    assert [(item.value, item.deliveries) for item in brief.items()] == [("a", 1)]


@pytest.mark.parametrize("options", [("--max-deliveries", "1"), ("--reject-on", "65")])
def test_claim_that_lacks_a_dead_letter_queue_ends_a_worker_loop_and_takes_nothing(cli, client, options):
    jobs = Queue(f"bare{options[0]}", client=client)
    jobs.put("a")
    code, _, err = cli("queue", "claim", jobs.name, *options, *exits(65))
    assert (code, "--dead-letters QUEUE" in err) == (124, True)
    assert [(item.value, item.deliveries) for item in jobs.items()] == [("a", 0)]


def test_delivery_limit_needs_a_stored_or_given_place_for_its_items(cli, client):
    code, _, err = cli("queue", "configure", "limited", "--max-deliveries", "1")
    assert (code, "--drop-failed" in err, Queue("limited", client=client).status().exists) == (2, True, False)
    assert cli("queue", "configure", "limited", "--dead-letters", "limited-dead").code == 0
    assert cli("queue", "configure", "limited", "--max-deliveries", "1").code == 0
    for name, options in [("limited", ()), ("dropping", ("--drop-failed",))]:
        Queue(name, client=client).put("a")
        assert cli("queue", "claim", name, "--max-deliveries", "1", *options, *exits(1)).code == 1
        assert Queue(name, client=client).unfinished() == 0
    assert values(Queue("limited-dead", client=client)) == ["a"]


def test_one_group_is_skipped_listed_requeued_and_cleared(cli, client):
    jobs = Queue("tenants", client=client, retry_delay="1h")
    for group in ("anna", "ben"):
        jobs.put_many([f"{group} 1", f"{group} 2"], group=group)
        jobs.claim().nack()
    code, _, err = cli("queue", "skip", "tenants", "--group", "anna")
    assert (code, "--drop" in err, jobs.qsize()) == (1, True, 4)
    assert cli(*shlex.split(err.split("`")[1])[1:]).code == 0
    for group in ("anna", "ben"):
        assert cli("queue", "skip", "tenants", "--group", group).code == 0
    assert cli("queue", "skip", "tenants", "--group", "anna").code == 1  # its next job has not failed
    listed = cli("queue", "items", "tenants", "--group", "ben", "--dead-letters", "--json").out
    assert json.loads(listed)["value"] == "ben 1"
    assert "Requeued 1 dead letter" in cli("queue", "requeue", "tenants", "--group", "ben").out
    code, out, err = cli("queue", "clear", "tenants", "--group", "anna")
    assert (code, out, values(jobs)) == (0, "1\n", ["ben 2", "ben 1"])
    assert cli(*shlex.split(err.partition("Kept 1 dead letter. To delete: raftcoord ")[2])).out == "1\n"
    assert jobs.dead_letters().qsize() == 0


def test_advice_under_one_groups_listing_requeues_only_that_group(cli, client):
    jobs = Queue("advised", client=client, dead_letter="advised-dead")
    for group in ("anna", "ben"):
        jobs.put(group, group=group)
        jobs.claim().reject("gone")
    for listing in (("advised", "--dead-letters"), ("advised-dead",)):
        err = cli("queue", "items", *listing, "--group", "ben").err
        assert err == "To requeue this group's dead letters: raftcoord queue requeue advised --group ben\n"
        assert cli("queue", "items", *listing, "--group", "carl").err == ""


def test_skipped_job_that_was_waiting_names_no_worker(cli, client):
    jobs = Queue("unnamed", client=client, dead_letter="unnamed-dead")
    jobs.put("a", group="anna")
    jobs.claim().snooze("1h")
    assert jobs.skip("anna")
    assert " ago: skipped by an operator" in cli("queue", "items", "unnamed-dead", "--details").out


@pytest.mark.parametrize("command", ["clear", "requeue", "items", "skip"])
def test_empty_group_never_selects_all_items(cli, client, command):
    jobs = Queue(f"whole-{command}", client=client)
    jobs.put("a", group="anna")
    assert (cli("queue", command, jobs.name, "--group", "").code, jobs.qsize()) == (2, 1)
