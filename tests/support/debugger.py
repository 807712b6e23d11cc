"""Runs a program under debugpy, VS Code's debugger, and plays the editor's part of the protocol.

By default, debugpy adds itself to every Python child process, which then waits until the editor attaches.
"""

import contextlib
import itertools
import json
import queue
import socket
import subprocess
import sys
import threading
from pathlib import Path
from typing import IO, Any, NamedTuple

TIMEOUT_S = 120


class Debugged(NamedTuple):
    """The outcome of a debug session.

    Attributes:
        code: the program's exit code.
        output: its standard output and standard error.
        children: the PIDs of the child processes that the editor was asked to attach to.
    """

    code: int
    output: str
    children: list[int]


class _Editor:
    """Serves the program's debug session, and another for each child process that the debugger reports."""

    def __init__(self) -> None:
        self.exit_codes: queue.Queue[int] = queue.Queue()
        self.output: list[str] = []
        self.children: list[int] = []
        self.threads: list[threading.Thread] = []

    def start(self, target: Any, *arguments: Any) -> None:
        thread = threading.Thread(target=target, args=arguments, daemon=True)
        thread.start()
        self.threads.append(thread)

    def serve(self, reader: IO[bytes], writer: IO[bytes], request: str, configuration: dict) -> None:
        numbers = itertools.count(1)

        def send(command: str, **arguments: Any) -> None:
            message = {"seq": next(numbers), "type": "request", "command": command, "arguments": arguments}
            data = json.dumps(message).encode()
            writer.write(b"Content-Length: %d\r\n\r\n%s" % (len(data), data))
            writer.flush()

        with contextlib.suppress(OSError):  # the adapter has exited
            send("initialize", adapterID="debugpy", pathFormat="path")
            while header := reader.readline():
                reader.readline()
                message = json.loads(reader.read(int(header.split(b":")[1])))
                event, body = message.get("event"), message.get("body", {})
                if message.get("command") == "initialize":
                    send(request, **configuration)
                elif event == "initialized":
                    send("configurationDone")
                elif event == "debugpyAttach":
                    self.children.append(body["subProcessId"])
                    self.start(self._attach, body)
                elif event == "output" and body.get("category") != "telemetry":
                    self.output.append(body["output"])
                elif event == "exited" and request == "launch":
                    self.exit_codes.put(body["exitCode"])
                elif event == "terminated":
                    send("disconnect")

    def _attach(self, configuration: dict) -> None:
        address = configuration["connect"]["host"], configuration["connect"]["port"]
        with (
            contextlib.suppress(OSError),
            socket.create_connection(address) as connection,
            connection.makefile("rwb") as stream,
        ):
            self.serve(stream, stream, "attach", configuration)


def run_under_debugger(*arguments: str, cwd: Path, **environment: str) -> Debugged:
    """Debug `python ARGUMENTS`, which start with a script or `-m MODULE`, with VS Code's default settings."""
    if arguments[0] == "-m":
        launch = {"module": arguments[1], "args": arguments[2:]}
    else:
        launch = {"program": arguments[0], "args": arguments[1:]}
    launch |= {"type": "debugpy", "request": "launch", "name": "test", "console": "internalConsole"}
    launch |= {"python": sys.executable, "cwd": str(cwd), "env": environment}
    editor, command = _Editor(), [sys.executable, "-m", "debugpy.adapter"]
    with (
        contextlib.suppress(BrokenPipeError),  # closing stdin flushes a last request
        subprocess.Popen(
            command, stdin=subprocess.PIPE, stdout=subprocess.PIPE, stderr=subprocess.DEVNULL
        ) as adapter,
    ):
        editor.start(editor.serve, adapter.stdout, adapter.stdin, "launch", launch)
        try:
            code = editor.exit_codes.get(timeout=TIMEOUT_S)
        except queue.Empty:
            code = None
        finally:
            adapter.kill()  # its launcher then ends the program
            for thread in editor.threads:
                thread.join(TIMEOUT_S)
    output = "".join(editor.output)
    assert code is not None, f"the program hangs under the debugger; it printed {output!r}"
    return Debugged(code, output, editor.children)
