"""The names that a replica shares with other releases and with operators, for any release since 0.7.0.

These are its requests, metadata files, choices of settings, metric labels and status keys. Most are read from
a running cluster, so a name counts only if it is really in use.
"""

import ast
import inspect
import tempfile
from collections.abc import Iterator
from pathlib import Path
from typing import Any, Final, get_type_hints

import msgspec

from raftcoord.admin.observer import ObserveError
from raftcoord.admin.summary import summarize
from raftcoord.runtime import RealDisk
from raftcoord.server.admin.backup import Requester
from raftcoord.server.config.settings import ServerConfig
from raftcoord.server.ops.prometheus import ReplicaCollector
from raftcoord.storage.data_directory import QUARANTINE_FILE, Owner
from raftcoord.storage.errors import DurableMark
from raftcoord.storage.metadata_file import read_fields
from raftcoord.storage.rejoin import mark_for_rejoin
from raftcoord.storage.vote_floor import VoteFloor
from tests.compatibility.cli_contract import json_keys
from tests.compatibility.frozen_schema import describe_record, describe_type
from tests.compatibility.public_surface import ROOT, Facts
from tests.support import autojump_loop
from tests.support.certificates import sign
from tests.support.server_harness import leader_and_followers, serving_three

VARYING_LABELS: Final = ("release", "peer", "operation")
REJECTING_CALLS: Final = {"reject": 0, "ProtocolViolation": 0, "count_rejection": 1}  # the reason's position


def request_facts(frontend: Any) -> Facts:
    """Describe each request with its arguments, which are positional on the wire."""
    for name, (_, argument_count) in frontend._control._requests.items():
        yield f"control request {name}", argument_count
    for name, handler in frontend.admin.requests.items():
        hints = get_type_hints(handler, include_extras=True)
        types = [hints[each] for each in inspect.signature(handler).parameters]
        arguments = [msgspec.inspect.type_info(each) for each in types if each is not Requester]
        yield f"admin request {name}", ", ".join(map(describe_type, arguments))


def metadata_file_facts(data_dir: str) -> Facts:
    """Describe the files of a stopped replica, with the files that only a repair or a rejoin writes."""
    disk = RealDisk()
    VoteFloor(disk, data_dir).raise_to(DurableMark(3, 2, 1))
    mark_for_rejoin(disk, data_dir, ["peer"])
    yield from describe_record("file identity", Owner)  # its optional keys are usually absent
    yield f"file {QUARANTINE_FILE} exists", True
    for file in Path(data_dir).iterdir():
        if file.suffix != ".reserve":  # it holds no data, and is made in the background
            yield f"file {file.name} exists", True
        if file.is_file() and file.read_bytes().startswith(b"{") and file.name != "identity":
            for key, value in read_fields(disk, str(file)).items():
                yield f"file {file.name} key {key}", type(value).__name__


def choice_facts(path: str, kind: Any) -> Facts:
    """Describe the keys of the configuration file, and the choices of those that have any."""
    yield path, True
    for field in getattr(kind, "fields", ()):
        yield from choice_facts(f"{path} {field.encode_name}", getattr(field.type, "type", field.type))
    yield from ((f"{path}={choice}", True) for choice in getattr(kind, "values", ()))


def metric_facts(server: Any) -> Facts:
    """Describe the labels of each sample. The `schema` record has the operations and response codes."""
    for family in ReplicaCollector(server.observe, server.config.data_dir).collect():
        for sample in family.samples:
            for label, value in sample.labels.items():
                yield f"metric {sample.name} {label}" + f"={value}" * (label not in VARYING_LABELS), True
    yield from ((f"metric raftcoord_rejected_total reason={reason}", True) for reason in rejection_reasons())


def rejection_reasons() -> Iterator[str]:
    """Read the reasons from the source, because each would need another misbehaving client."""
    for file in ROOT.glob("raftcoord/server/**/*.py"):
        if any(f"{name}(" in (source := file.read_text("utf-8")) for name in REJECTING_CALLS):
            for call in (node for node in ast.walk(ast.parse(source)) if isinstance(node, ast.Call)):
                if (position := REJECTING_CALLS.get(ast.unparse(call.func).rpartition(".")[2])) is not None:
                    reason = ast.walk(call.args[position])
                    yield from (node.value for node in reason if isinstance(node, ast.Constant))


def status_facts(servers: list[Any]) -> Facts:
    """Describe a replica's status response, and `status --json` for a cluster with an unreachable replica."""
    statuses = {server.config.listen: server.status() for server in servers}
    yield from ((f"status response {key}", True) for key in json_keys(list(statuses.values())))
    report = summarize(statuses | {servers[-1].config.listen: ObserveError("it is down")})
    yield from ((f"status --json {key}", True) for key in json_keys(report))


async def running_facts(directory: Path) -> dict[str, Any]:
    authority = sign("authority", 365)
    (directory / "ca.pem").write_bytes(authority.pem)
    tls = sign("replica", 365, authority).write(directory) | {"tls_ca": str(directory / "ca.pem")}
    async with serving_three(directory, **tls) as servers:
        leader, followers = await leader_and_followers(servers)
        facts = dict([*request_facts(leader.frontend), *status_facts([leader, *followers])])
        facts.update(fact for server in servers for fact in metric_facts(server))
    return facts | dict(metadata_file_facts(leader.config.data_dir))


def contract() -> dict[str, Any]:
    with tempfile.TemporaryDirectory() as directory:
        facts = autojump_loop.run(running_facts(Path(directory)))
    facts.update(choice_facts("configuration", msgspec.inspect.type_info(ServerConfig)))
    return dict(sorted(facts.items()))
