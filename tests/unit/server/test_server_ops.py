"""The ops HTTP server: health, readiness and metrics of a running replica."""

import asyncio
import contextlib
import json
import logging
import re
import sys
from contextlib import AbstractAsyncContextManager
from pathlib import Path
from typing import Any

import pytest
from prometheus_client.parser import text_string_to_metric_families

from raftcoord import aio
from raftcoord.objects.variable import operations as variable
from raftcoord.protocol.addresses import parse_address
from raftcoord.protocol.values import pack_name
from raftcoord.raft.interface import EngineStatus, Role, TurnEvents
from raftcoord.runtime.histogram import Histogram
from raftcoord.runtime.tls import client_context
from raftcoord.server.auth.audit import audit_logger
from raftcoord.server.host.fd_limit import OPS_BOUNDS, OPS_REQUESTS_MAX
from raftcoord.server.ops import http_server, prometheus
from raftcoord.server.ops.status import is_ready, unready_reason
from raftcoord.server.replica import ListenError, ReplicaServer
from raftcoord.storage.errors import FatalError
from tests.support.autojump_loop import jumping_loop, let_pass, until
from tests.support.capabilities import needs_loopback_range
from tests.support.server_harness import (
    NAME,
    VALUE,
    RawClient,
    free_address,
    make_config,
    serving,
    session_options,
)


async def open_http(
    server: ReplicaServer, *, source: str = "127.0.0.1", scheme: str = "http"
) -> tuple[asyncio.StreamReader, asyncio.StreamWriter]:
    host, port = parse_address(server.config.ops_listen)
    encryption = client_context() if scheme == "https" else None
    reader, writer = await asyncio.open_connection(host, port, local_addr=(source, 0), ssl=encryption)

    async def close() -> None:
        writer.close()

    jumping_loop().ending.push_async_callback(close)
    return reader, writer


async def read_response(reader: asyncio.StreamReader) -> bytes:
    """Read until the replica closes the connection."""
    with contextlib.suppress(ConnectionError):
        return await reader.read()
    return b""


async def ask(server: ReplicaServer, request: bytes, **options: Any) -> tuple[int, str]:
    """Send a raw request, and return the status and body of the response."""
    reader, writer = await open_http(server, **options)
    writer.write(request)
    head, _, body = (await read_response(reader)).partition(b"\r\n\r\n")
    return int(head.split()[1]), body.decode()


async def get(server: ReplicaServer, path: str, *, headers: str = "", **options: Any) -> tuple[int, str]:
    """GET a path, and return the status and body of the response."""
    return await ask(server, f"GET /{path} HTTP/1.1\r\nHost: r1\r\n{headers}\r\n".encode(), **options)


@pytest.fixture
def server(tmp_path: Path) -> AbstractAsyncContextManager[ReplicaServer]:
    return serving(tmp_path, ops_listen=free_address())


async def test_ops_port_serves_health_readiness_and_metrics(server: ReplicaServer) -> None:
    client = await RawClient.with_session(server)
    for sequence in range(1, 4):
        await client.ask([sequence, 0, variable.Set(NAME, VALUE)])
    bad = await RawClient.connect(server)
    bad.send(5)
    await bad.rest()
    for path in ("healthz", "readyz"):
        status, text = await get(server, path)
        assert status == 200, text
    outcomes = {"same": 5, "different": 6, "too_few": 7}
    server.metrics.comparisons.update(outcomes)
    values = parse_metrics((await get(server, "metrics"))[1])
    assert values["raftcoord_operations_total", "variable_set", "ok"] == 3
    assert values["raftcoord_rejected_total", "hello"] == 1
    assert {name: values["raftcoord_comparisons_total", name] for name in outcomes} == outcomes
    assert values["raftcoord_role", "leader"] == 1
    assert values["raftcoord_role", "follower"] == 0
    assert values["raftcoord_sessions",] == 1
    assert values["raftcoord_connections",] == 1
    assert values["raftcoord_batch_commands_count",] >= 4
    assert values["raftcoord_commit_latency_seconds_count",] >= 4
    assert values["raftcoord_applied_index",] == server.engine_status().applied_index
    assert (await get(server, "other"))[0] == 404


async def test_queue_operations_keep_released_metric_labels(
    tmp_path: Path, caplog: pytest.LogCaptureFixture
) -> None:
    caplog.set_level(logging.INFO, audit_logger.name)
    async with (
        serving(tmp_path, ops_listen=free_address(), audit="writes") as server,
        aio.Client(server.config.listen, set_as_default=False) as client,
    ):
        jobs = aio.Queue[int]("jobs", client=client)
        await jobs.put(1)
        await (await jobs.claim()).nack(0)
        await (await jobs.claim_many(1))[0].nack(0, reason="a reason")
        assert [str(item.last_failure) async for item in jobs.items()] == ["a reason"]
        values = parse_metrics((await get(server, "metrics"))[1])
    writes = {"queue_put": 1, "queue_claim_labelled": 1, "queue_claim_many": 1}
    others = {"queue_nack": 2, "queue_items": 1}  # not audited
    counts = {key[1]: count for key, count in values.items() if key[0] == "raftcoord_operations_total"}
    assert {name: counts[name] for name in counts if name.startswith("queue_")} == writes | others
    assert set(re.findall(r"'operation': '(queue_\w+)'", caplog.text)) == set(writes)


async def test_ops_port_rejects_plaintext_bearer_token_beyond_loopback(
    server: ReplicaServer, monkeypatch: pytest.MonkeyPatch
) -> None:
    headers = "authorization: Bearer raftcoord_worker_secret\r\n"
    for scheme, is_local, status in (("http", True, 200), ("http", False, 400), ("https", False, 200)):
        monkeypatch.setattr(http_server, "is_loopback", lambda host, is_local=is_local: is_local)
        found, text = await get(server, "healthz", scheme=scheme, headers=headers)
        assert (found, "rotate it" in text) == (status, status == 400)
        assert (await get(server, "healthz", scheme=scheme))[0] == 200


async def test_ops_endpoints_expose_no_client_or_object_names(server: ReplicaServer) -> None:
    client = await RawClient.connect(server)
    options = {**session_options(b"n" * 16), "name": "private client"}
    assert (await client.hello("session", options))[2] == 0
    await client.ask([1, 0, variable.Set(pack_name("private variable"), VALUE)])
    for path in ("healthz", "readyz", "metrics"):
        assert "private" not in (await get(server, path))[1]


@pytest.mark.parametrize(
    ("request_", "status"),
    [
        (b"GET /healthz HTTP/1.0\r\n\r\n", 200),
        (b"GET /healthz?x=1 HTTP/1.1\r\n\r\n", 200),
        (b"GET http://r1:7402/healthz?x=1 HTTP/1.1\r\n\r\n", 200),
        (b"\r\n\r\nGET /healthz HTTP/1.1\r\n\r\n", 200),
        (b"GET /healthz/ HTTP/1.1\r\n\r\n", 404),
        (b"POST /healthz HTTP/1.1\r\n\r\n", 405),
        (b"hello\r\n\r\n", 400),
        (b"GET /\xff\x00 HTTP/1.1\r\n\r\n", 404),
        (b"GET /" + b"x" * http_server.REQUEST_BYTES_MAX, 431),
    ],
)
async def test_ops_port_returns_expected_status_for_raw_request(
    server: ReplicaServer, request_: bytes, status: int
) -> None:
    assert (await ask(server, request_))[0] == status


async def test_ops_response_has_date_header(server: ReplicaServer, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr("raftcoord.server.ops.http_server.wall_clock_ms", lambda: 86_400_000)
    reader, writer = await open_http(server)
    writer.write(b"GET /healthz HTTP/1.1\r\n\r\n")
    assert b"\r\nDate: Fri, 02 Jan 1970 00:00:00 GMT\r\n" in await read_response(reader)


async def test_ops_head_request_returns_no_body(server: ReplicaServer) -> None:
    assert await ask(server, b"HEAD /metrics HTTP/1.1\r\n\r\n") == (200, "")


async def test_ops_port_reads_fragmented_request_and_times_out_incomplete_request(
    server: ReplicaServer,
) -> None:
    reader, writer = await open_http(server)
    for piece in (b"GET /heal", b"thz HTTP/1.1\r\n\r", b"\n"):
        writer.write(piece)
        await let_pass(1)
    assert b"200 OK" in await read_response(reader)
    reader, writer = await open_http(server)
    began = jumping_loop().time()
    writer.write(b"GET /heal")
    assert await read_response(reader) == b""
    assert http_server.REQUEST_TIMEOUT_S <= jumping_loop().time() - began < http_server.REQUEST_TIMEOUT_S + 1


@needs_loopback_range
async def test_slowloris_flood_on_ops_port_evicts_only_its_own_address(server: ReplicaServer) -> None:
    patient_reader, patient = await open_http(server, source="127.0.0.3")
    patient.write(b"G")
    assert server._ops is not None
    for _ in range(OPS_REQUESTS_MAX + 40):
        _, writer = await open_http(server, source="127.0.0.2")
        writer.write(b"G")
    await until(lambda: server._ops is not None and len(server._ops._open) == OPS_REQUESTS_MAX)
    assert (await get(server, "healthz"))[0] == 200
    patient.write(b"ET /healthz HTTP/1.1\r\n\r\n")
    assert b"200 OK" in await read_response(patient_reader)


@needs_loopback_range
async def test_idle_connections_do_not_delay_health_probe(server: ReplicaServer) -> None:
    for _ in range(3 * OPS_BOUNDS.pending_max):
        await open_http(server, source="127.0.0.2")
    began = jumping_loop().time()
    assert (await get(server, "healthz"))[0] == 200
    assert jumping_loop().time() - began < 0.5


async def test_metrics_response_is_cached_for_one_second(
    server: ReplicaServer, monkeypatch: pytest.MonkeyPatch
) -> None:
    made = []
    monkeypatch.setattr(prometheus.ReplicaCollector, "collect", lambda self: made.append(1) or iter(()))
    for _ in range(20):
        assert (await get(server, "metrics"))[0] == 200
    assert len(made) == 1
    await let_pass(http_server.METRICS_CACHE_S)
    await get(server, "metrics")
    assert len(made) == 2


async def test_fatal_error_fails_health_and_readiness_probes(server: ReplicaServer) -> None:
    server.frontend.serve(TurnEvents(leadership_lost=True, failure=FatalError("the disk is gone")))
    assert str(await server.wait_fatal()) == "the disk is gone"
    for path in ("healthz", "readyz"):
        status, text = await get(server, path)
        assert (status, "the disk is gone" in text) == (503, True)


async def test_full_store_stays_ready_with_warning(tmp_path: Path) -> None:
    limits = {"store_bytes_max": 1000}
    async with serving(tmp_path, ops_listen=free_address(), limits=limits) as server:

        async def warning() -> str | None:
            status, text = await get(server, "readyz")
            body = json.loads(text)
            assert (status, body.pop("ready")) == (200, True)
            found: str | None = body.pop("warning", None)
            assert body == {}
            return found

        assert await warning() is None
        client = await RawClient.with_session(server)
        await client.ask([1, 0, variable.Set(NAME, b"v" * 10_000)])
        await until(lambda: server.status()["fullness"] == "overfull")
        assert "refuses new data, locks" in (await warning() or "")
        await client.ask([2, 1, variable.Delete(NAME)])
        await until(lambda: server.status()["fullness"] == "has_room")
        assert await warning() is None


@pytest.mark.parametrize("setting", ["listen", "peer_listen", "ops_listen"])
async def test_port_in_use_error_names_setting_and_releases_resources(setting: str, tmp_path: Path) -> None:
    async with serving(tmp_path / "first") as other:
        taken = other.config.listen
        config = make_config(tmp_path / "second", **{setting: taken})
        server = ReplicaServer(config)
        with pytest.raises(
            ListenError, match=f"{setting}: cannot listen on {taken}: .*in use. Set {setting}"
        ):
            await server.start()
        again = ReplicaServer(make_config(tmp_path / "second"))
        await again.start()
        await again.stop()


async def test_malformed_ops_host_is_an_error_only_with_the_ops_extra(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    address = "127.0..1:7402"
    with pytest.raises(ListenError, match=f"ops_listen: cannot listen on {address}: invalid hostname"):
        await ReplicaServer(make_config(tmp_path / "with", ops_listen=address)).start()
    monkeypatch.setitem(sys.modules, "prometheus_client", None)
    async with serving(tmp_path / "without", ops_listen=address) as server:
        assert not server.has_ops


@pytest.mark.parametrize(
    ("changes", "reason"),
    [
        ({}, None),
        ({"formed": False, "missing": ("b (h:2): refused",)}, "waiting for b (h:2): refused"),
        ({"leader": None}, "no leader is known"),
        ({"behind": 2}, "this replica is at least 2 entries behind the leader"),
    ],
)
def test_readiness_check_reports_reason_when_not_ready(changes: dict[str, Any], reason: str | None) -> None:
    values: dict[str, Any] = {"name": "a", "leader": "b", "formed": True, **changes}
    found = unready_reason(EngineStatus(**values))
    assert is_ready(EngineStatus(**values)) is (reason is None)
    elected = EngineStatus(**{**values, "role": Role.LEADER})
    assert not is_ready(elected)
    assert unready_reason(elected) == "this replica is the leader, but is not serving yet"
    assert found == reason if reason is None else found is not None and reason in found


def test_histogram_buckets_are_cumulative_and_inclusive() -> None:
    histogram = Histogram((1.0, 10.0))
    for value in (0.5, 1.0, 5.0, 10.0, 11.0):
        histogram.observe(value)
    assert histogram.cumulative() == [("1.0", 2.0), ("10.0", 4.0), ("+Inf", 5.0)]
    assert histogram.total == 27.5


def parse_metrics(text: str) -> dict[tuple[str, ...], float]:
    """Return all samples, keyed by metric name and label values. The operation label precedes the code."""
    result = {}
    for family in text_string_to_metric_families(text):
        for sample in family.samples:
            labels = sorted(sample.labels.items(), key=lambda pair: (pair[0] != "operation", pair[0]))
            result[(sample.name, *(value for _, value in labels))] = sample.value
    return result
