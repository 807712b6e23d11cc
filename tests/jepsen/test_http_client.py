"""How the HTTP client records responses that short runs rarely produce, and the verdicts that follow."""

import asyncio
from random import Random

import pytest
from aiohttp import web

from jepsen_tests import __main__ as command_line
from jepsen_tests.clients import http
from jepsen_tests.clients.worker import Worker
from jepsen_tests.history import Recorder, calls_of, read_events
from jepsen_tests.http_calls import ContractViolated
from jepsen_tests.settings import Settings
from raftcoord.protocol.errors import NotApplied, OutcomeUnknown
from tests.jepsen.history_builder import History

pytestmark = pytest.mark.slow

LOST = None  # the connection breaks before the response
OK = 200, {"revision": 1}
VALID_LEASE = 200, {"lease": "a", "fencing_token": 1, "valid_ms": 3_600_000}
EXPIRED_LEASE = 200, {"lease": "a", "fencing_token": 1, "valid_ms": 0}


def error(status, code, applied):
    return status, {"error": code, "message": "", "applied": applied}


UNAVAILABLE = error(503, "unavailable", "no")
LEASE_LOST = error(410, "lease_lost", "unknown")


@pytest.fixture
def record(tmp_path, monkeypatch):
    """Return a function that records one call to two scripted gateways, and returns it with the requests."""
    for share in ("DROPPED_SHARE", "CANCELLED_SHARE", "RENEWED_SHARE", "LONG_HOLD_SHARE"):
        monkeypatch.setattr(http, share, 0)
    monkeypatch.setattr(http, "CALL_TIMEOUT_S", 600)

    async def run(work, responses):
        requests = []

        async def respond(request):
            requests.append((request.host, request.headers.get("Idempotency-Key"), await request.read()))
            response = responses[len(requests) - 1]
            if response is LOST:
                request.transport.abort()
                return web.Response()
            return web.json_response(response[1], status=response[0])

        settings, recorder = Settings(workload="register"), Recorder(tmp_path / "history")
        runner = web.ServerRunner(web.Server(respond))
        await runner.setup()
        for _ in range(2):
            await web.TCPSite(runner, "127.0.0.1", 0).start()
        objects = http.HttpObjects(
            settings, [f"{host}:{port}" for host, port in runner.addresses], 1, Random(1)
        )
        await Worker(settings, "0:http", 0, 0, objects, recorder, tmp_path, 6).call(
            "f", "x", 1, work(objects)
        )
        await objects.close()
        await runner.cleanup()
        recorder.close()
        assert len(requests) == len(responses)
        return calls_of(read_events(tmp_path / "history"))[0], requests

    return lambda work, responses: asyncio.run(run(work, responses))


async def write(objects):
    await (await objects.make_handle("Variable", "x")).set(1)


async def acquire_and_release(objects):
    lock = await objects.make_handle("Lock", "x")
    assert await lock.acquire(0)
    await lock.release()


@pytest.mark.parametrize(
    ("work", "responses", "outcome", "exception"),
    [
        (write, [UNAVAILABLE], "fail", "NotApplied"),
        (write, [LOST, UNAVAILABLE], "info", "OutcomeUnknown"),
        (write, [error(504, "outcome_unknown", "unknown"), UNAVAILABLE], "info", "OutcomeUnknown"),
        (write, [error(504, "outcome_unknown", "unknown"), OK], "ok", ""),
        (write, [error(500, "internal", "unknown")], "info", "ContractViolated"),
        (write, [error(409, "held", "no")], "info", "ContractViolated"),
        (write, [(503, {})], "info", "ContractViolated"),
        (acquire_and_release, [VALID_LEASE, LEASE_LOST], "info", "ContractViolated"),
        (acquire_and_release, [VALID_LEASE, LOST, LEASE_LOST], "ok", ""),
        (acquire_and_release, [EXPIRED_LEASE, LOST, LEASE_LOST], "info", "OutcomeUnknown"),
    ],
)
def test_jepsen_http_client_maps_responses_to_history_outcomes(record, work, responses, outcome, exception):
    call, _ = record(work, responses)
    assert (call.type, (call.error or "").partition(":")[0]) == (outcome, exception)


@pytest.mark.parametrize(
    ("responses", "exception"),
    [
        ([VALID_LEASE, VALID_LEASE, OK], ""),
        ([VALID_LEASE, UNAVAILABLE, OK], ""),
        ([VALID_LEASE, LEASE_LOST], "ContractViolated"),
        ([EXPIRED_LEASE, VALID_LEASE, LEASE_LOST], "ContractViolated"),
        ([EXPIRED_LEASE, LEASE_LOST, LEASE_LOST], "OutcomeUnknown"),
    ],
)
def test_jepsen_http_client_holds_gateway_to_renewed_lease_validity(
    record, monkeypatch, responses, exception
):
    monkeypatch.setattr(http, "RENEWED_SHARE", 1)
    assert (record(acquire_and_release, responses)[0].error or "").partition(":")[0] == exception


@pytest.mark.parametrize(
    ("lease", "repeated", "is_in_time", "exception"),
    [
        (None, None, True, NotApplied),
        (None, None, False, OutcomeUnknown),
        ("another", VALID_LEASE, True, ContractViolated),
        ("a", error(409, "held", "no"), True, ContractViolated),
        ("a", error(409, "held", "no"), False, OutcomeUnknown),
    ],
)
def test_jepsen_http_cancellation_is_definite_until_grant_could_expire(
    lease, repeated, is_in_time, exception
):
    grant = repeated and http.Response(*repeated, sent_at=0, is_retry=False)
    with pytest.raises(exception):
        http._after_cancellation({"cancelled": lease is None, "lease": lease}, grant, is_in_time)


def test_jepsen_http_client_retries_at_other_gateway_with_same_key(record):
    _, [(gateway, key, body), (other_gateway, *repeated)] = record(write, [LOST, OK])
    assert key
    assert repeated == [key, body]
    assert gateway != other_gateway


@pytest.mark.parametrize(("responses", "is_retried"), [([OK], False), ([LOST, OK], True)])
def test_jepsen_http_client_marks_retried_calls_in_history(record, responses, is_retried):
    assert record(write, responses)[0].is_retried == is_retried


def shared_register(http_key="x"):
    history = History()
    for value in range(10):
        history.call("write", value, value, process=2, key=http_key, client="2:http")
        history.call("write", value, value).call("read", None, value)
    return history


@pytest.mark.parametrize(
    ("kind", "text", "verdict"),
    [
        ("info", "OutcomeUnknown", "VALID"),
        ("fail", "NotApplied", "INVALID"),
        ("info", "ContractViolated", "INVALID"),
    ],
)
def test_jepsen_rejects_http_write_reported_failed_but_applied(kind, text, verdict):
    history = shared_register().call("write", 77, 77, process=2, client="2:http", kind=kind, error=text)
    assert history.call("read", None, 77).judged("register", has_http=True) == verdict


def test_jepsen_verdict_is_unknown_with_too_few_http_calls():
    assert shared_register().judged("register", has_http=True) == "VALID"
    python_only = History()
    for value in range(30):
        python_only.call("write", value, value)
    assert python_only.judged("register") == "VALID"
    assert python_only.judged("register", has_http=True) == "UNKNOWN"
    one_call = python_only.call("write", 77, 77, process=2, client="2:http")
    assert one_call.judged("register", has_http=True) == "UNKNOWN"
    assert shared_register(http_key="y").judged("register", has_http=True) == "UNKNOWN"
    no_read = shared_register()
    for _ in range(10):
        no_read.call("read", None, process=2, client="2:http", kind="fail", error="NotApplied")
    assert no_read.judged("register", has_http=True) == "UNKNOWN"


@pytest.mark.parametrize(
    ("client", "end_s", "retried", "verdict"),
    [
        ("2:http", 3, True, "VALID"),
        ("2:http", 3, False, "INVALID"),
        ("2:http", 1.5, True, "INVALID"),
        ("2:aio", 3, True, "INVALID"),
    ],
)
def test_lock_checker_allows_double_grant_only_for_late_http_retry(client, end_s, retried, verdict):
    """The lock is held, then granted to another client, and only then granted to the slow call."""
    history = History().call("acquire", True, 9, process=2, client=client, at=(1, end_s), retried=retried)
    history.call("acquire", False, False, kind="fail", error="Refused: it is held", at=(1.1, 1.15))
    history.call("acquire", False, 8, at=(1.2, 1.25)).call("release", 8, 8, at=(1.3, 1.35))
    assert history.judged("lock") == verdict


@pytest.mark.parametrize(
    ("client", "session_before", "verdict"),
    [("2:dask", 3, "VALID"), ("2:dask", 12, "INVALID"), ("2:dask", None, "INVALID"), ("2:aio", 3, "INVALID")],
)
def test_lock_checker_lets_only_a_dask_retry_meet_its_lost_session(client, session_before, verdict):
    """A lock that no call was granted is found held."""
    history = History()
    history.call("acquire", False, False, process=2, client=client, kind="fail", error="Refused: it is held")
    history.events[0]["session"] = session_before
    assert history.call("acquire", False, 8).call("release", 8, 8).judged("lock") == verdict


@pytest.mark.parametrize(("session_before", "verdict"), [(3, "VALID"), (12, "INVALID")])
def test_lock_checker_lets_a_waiter_be_granted_in_each_of_its_sessions(session_before, verdict):
    """The lock is found held, is granted to another client, and only then to the waiter."""
    history = History()
    history.call("acquire", True, 9, process=2, client="2:aio", at=(0.1, 1.4))
    history.events[0]["session"] = session_before
    history.call("acquire", False, False, kind="fail", error="Refused: it is held", at=(1.1, 1.15))
    history.call("acquire", False, 8, at=(1.2, 1.25)).call("release", 8, 8, at=(1.3, 1.35))
    assert history.judged("lock") == verdict


def test_jepsen_matrix_has_one_http_run_per_supported_workload(monkeypatch):
    planned = []
    monkeypatch.setattr(command_line, "run_matrix", lambda runs, *_: planned.extend(runs))
    command_line.main(["matrix", "--diagonal"])
    assert sorted(run.workload for run in planned if run.has_http) == ["groups", "lock", "queue", "register"]


def test_jepsen_rejects_gateway_nemesis_for_workload_without_http(capsys):
    assert command_line.main(["run", "--workload", "topic", "--nemesis", "gateways"]) == 2
    assert "lock, queue, register" in capsys.readouterr().err
