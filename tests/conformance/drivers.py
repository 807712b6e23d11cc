"""Builds and controls the drivers. README.md describes their protocol."""

import itertools
import json
import os
import subprocess
import sys
import threading
from pathlib import Path

from tests.support.gateway_process import TIMEOUT_S

CLIENTS = Path(__file__).resolve().parents[2] / "clients"
FINAL = "done", "failed"
# The default name of a client comes from its program or its host.
POD_NAME = "checkout-worker-production-eu-west-7d9f8b6c5d-x2k4p"
_POLL_S = 0.005


def _run(directory, *command):
    done = subprocess.run(command, cwd=directory, capture_output=True, text=True)
    assert done.returncode == 0, done.stdout + done.stderr


def build_go(directory, clients=CLIENTS):
    program = directory / POD_NAME
    _run(clients / "go", "go", "build", "-buildvcs=false", "-o", program, "./internal/conformance")
    return [program]


def build_typescript(directory, clients=CLIENTS):
    """Install only the compiler, and skip type checking: the client's own make target does the rest."""
    source = clients / "typescript"
    locked = json.loads((source / "package-lock.json").read_text())["packages"]["node_modules/typescript"]
    package = {"type": "module", "dependencies": {"typescript": locked["version"]}}
    (directory / "package.json").write_text(json.dumps(package))
    _run(directory, "npm", "install", "--ignore-scripts", "--no-audit", "--no-fund", "--prefer-offline")
    options = {"noCheck": True, "types": [], "declaration": False, "outDir": "."}
    project = {"extends": str(source / "tsconfig.json"), "compilerOptions": options}
    (directory / "tsconfig.json").write_text(json.dumps(project))
    _run(directory, "node_modules/.bin/tsc")
    (directory / "pod.cjs").write_text(f'require("node:os").hostname = () => "{POD_NAME}";')
    return ["node", "--require", directory / "pod.cjs", directory / "test" / "conformance-driver.js"]


def build_python(directory):
    return [sys.executable, Path(__file__).with_name("python_driver.py")]


BUILDERS = {"go": build_go, "typescript": build_typescript, "python": build_python}


class History:
    """The file to which all drivers append their events. A thread follows it until the block ends.

    Attributes:
        events: all events so far, in order. Each has the fields of its `command`.
    """

    def __init__(self, path):
        self.path, self.events, self.commands = path, [], {}
        self.ids = itertools.count(1)
        self._is_closing = threading.Event()
        self._reader = threading.Thread(target=self._follow)

    def __enter__(self):
        self.path.touch()
        self._reader.start()
        return self

    def __exit__(self, *error):
        self._is_closing.set()
        self._reader.join()

    def _follow(self):
        with self.path.open("rb", buffering=0) as file:
            rest = b""
            while not self._is_closing.wait(_POLL_S):
                *lines, rest = (rest + file.read()).split(b"\n")
                for event in map(json.loads, lines):
                    command = self.commands[event["id"]]
                    self.events.append({**event, "command": command.fields})
                    command.record(event)


class Command:
    """A command that was sent to a driver."""

    def __init__(self, driver, fields):
        self.driver, self.fields, self.id = driver, fields, fields["id"]
        self._events, self._changed = [], threading.Condition()

    def record(self, event):
        with self._changed:
            self._events.append(event)
            self._changed.notify_all()

    def events(self, *kinds):
        return [event for event in self._events if event["event"] in kinds]

    def expect(self, *kinds, count=1):
        """Wait for `count` events of these kinds, and return the last. Fail if the command ends first."""
        with self._changed:
            self._changed.wait_for(lambda: self.events(*kinds)[count - 1 :] or self.events(*FINAL), TIMEOUT_S)
        found = self.events(*kinds)
        assert len(found) >= count, (
            f"{self.driver.language}: {self.fields} emitted {len(found)} of {count} {kinds}; "
            f"last event: {self._events[-1:]}; the driver's exit code: {self.driver.process.poll()}"
        )
        return found[count - 1]

    def result(self):
        return self.expect("done").get("result")

    def cancel(self):
        """Cancel the command, and return its final event."""
        self.driver.send({"id": next(self.driver.history.ids), "op": "cancel", "target": self.id})
        return self.expect(*FINAL)


class Driver:
    """A driver process. `proxy` is None for Python, which connects to the replicas."""

    def __init__(self, language, command, history, environment, proxy):
        self.language, self.history, self.proxy = language, history, proxy
        self._lock = threading.Lock()
        inherited = {name: value for name, value in os.environ.items() if not name.startswith("RAFTCOORD_")}
        with history.path.open("ab") as output:
            self.process = subprocess.Popen(
                command, stdin=subprocess.PIPE, stdout=output, env={**inherited, **environment}, bufsize=0
            )

    def __enter__(self):
        return self

    def __exit__(self, *error):
        with self.process:
            self.process.kill()

    def send(self, fields):
        with self._lock:
            self.process.stdin.write(json.dumps(fields).encode() + b"\n")

    def start(self, op, **fields):
        command = Command(self, {"id": next(self.history.ids), "op": op, **fields})
        self.history.commands[command.id] = command
        self.send(command.fields)
        return command

    def call(self, op, **fields):
        return self.start(op, **fields).result()
