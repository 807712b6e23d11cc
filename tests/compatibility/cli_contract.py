"""The exit codes and JSON keys of the CLI of the imported raftcoord, which may be any release."""

import contextlib
import json
import os
import re
import shlex
import sys
import tempfile
from collections.abc import Iterator
from typing import Any, Final

from raftcoord import Client, Lock, Queue, RWLock, Semaphore
from raftcoord.cli.app import run
from raftcoord.local.local_cluster import LocalCluster
from tests.support.loopback import free_addresses

USAGE_ERROR: Final = 2
# In `top`: the first repeats `status --json`, and the others depend on the machine's speed.
SKIPPED_KEYS: Final = (".status.", ".usage.clients[]", ".usage.tokens[]")
# Each line names its facts in the records, so add lines, but never change one.
SCRIPT: Final = """
variable set v 1
variable get v
variable watch v --count 1
variable add n 2
variable get unset
variable delete unset
queue configure q --max-deliveries 1 --dead-letters dead --retry-delay 0
queue put q 1 2 3 4
queue get q
queue claim q -- true
queue claim q -- sh -c 'exit 7'
queue size q
queue get empty --timeout 0
queue claim empty --timeout 0 -- true
queue items q --json
queue items q --dead-letters --json
queue items held --claimed --json
queue status held --json
queue requeue q
queue pause q
queue resume q
queue cancel q --key none
queue reschedule q --key none --delay 1h
queue take-back q 1
queue clear dead
lock free -- sh -c 'exit 7'
lock free -- ./missing
lock held --timeout 0 -- true
lock --status held
lock --status free
multilock free held --timeout 0 -- true
rwlock read shared -- true
rwlock write shared --timeout 0 -- true
rwlock status shared
semaphore run held --max-leases 1 --timeout 0 -- true
semaphore status held
event status clear
event wait clear --timeout 0
event set e
event status e
event wait e
topic publish t 1
topic status t
topic subscribe t --from-start --count 1
schedule add s --into runs --every 365d
schedule ls --json
schedule rm none
quota set p/ 1MB
quota list --json
quota remove none/
ls --json
ls --values --json
rm v --yes
top --json
status
upgrade --check
backup store.backup
backup inspect store.backup
backup inspect cluster/replica-0/config.toml
copy-from store.backup n --dry-run
restore store.backup --data-dir restored --name r1
restore store.backup --data-dir restored --name r2
member add learner --peer $PEER --learner
member list --json
status --json
"""
TOKEN_SCRIPT: Final = """
token add worker --write p/ --config cluster/replica-0/config.toml
token list --json --config cluster/replica-0/config.toml
"""


def json_keys(value: Any, path: str = "") -> Iterator[str]:
    """Yield the path of every key, such as `.peers[].name`."""
    if isinstance(value, list):
        for item in value:
            yield from json_keys(item, f"{path}[]")
    elif isinstance(value, dict):
        for key, item in value.items():
            yield (inner := f"{path}.{'ADDRESS' if key.startswith('127.0.0.1:') else key}")
            yield from json_keys(item, inner)


def printed_keys(text: str) -> set[str]:
    """Return the keys of the JSON documents that start a line."""
    keys: set[str] = set()
    for start in re.finditer(r"^[\[{]", text, re.MULTILINE):
        with contextlib.suppress(ValueError):
            keys.update(json_keys(json.JSONDecoder().raw_decode(text, start.start())[0]))
    return {key for key in keys if not key.startswith(SKIPPED_KEYS)}


def run_captured(address: str, line: str) -> tuple[int, str]:
    """Return a command's exit code and standard output. Some commands write to the descriptor."""
    arguments = [free_addresses(1)[0] if word == "$PEER" else word for word in shlex.split(line)]
    with tempfile.TemporaryFile("w+") as output, open(os.dup(1)) as saved:
        os.dup2(output.fileno(), 1)
        try:
            code = run(["--address", address, *arguments])
        finally:
            sys.stdout.flush()
            os.dup2(saved.fileno(), 1)
        output.seek(0)
        return code, output.read()


def script_facts(address: str, script: str) -> Iterator[tuple[str, Any]]:
    for line in script.strip().splitlines():
        code, output = run_captured(address, line)
        if code != USAGE_ERROR:  # otherwise this release lacks the command or an option
            yield f"{line}: exit code", code
            yield from ((f"{line}: key {key}", True) for key in sorted(printed_keys(output)))


def contract() -> dict[str, Any]:
    with tempfile.TemporaryDirectory() as path, contextlib.chdir(path), LocalCluster(1, "cluster") as cluster:
        with Client(cluster.address, session_ttl="10m"):
            Queue("held").put(1)
            with Lock("held"), RWLock("shared").read(), Semaphore(1, "held"), Queue("held").claim():
                facts = dict(script_facts(cluster.address, SCRIPT))
        facts.update(script_facts(cluster.address, TOKEN_SCRIPT))  # the first token ends other sessions
        facts["missing argument: exit code"] = run_captured(cluster.address, "variable get")[0]
        cluster.kill(0)
        facts["no replica: exit code"] = run_captured(cluster.address, "status")[0]
    return facts
