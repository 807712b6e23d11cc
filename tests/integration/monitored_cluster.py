"""Three replica processes, monitored by a real Prometheus with the rules in `cluster/alerts.yml`."""

import json
import os
import shutil
import signal
import subprocess
import sys
import time
from collections.abc import Callable
from pathlib import Path
from types import TracebackType
from typing import Any, Final, Self
from urllib.error import HTTPError
from urllib.parse import quote
from urllib.request import urlopen

import yaml

from raftcoord.local.ports import reserve
from raftcoord.local.toml_text import toml_text

PROMETHEUS: Final = shutil.which("prometheus")
CLUSTER: Final = Path(__file__).resolve().parents[2] / "cluster"
SCRAPE_S: Final = 1
NAMES: Final = ("r1", "r2", "r3")
SECRET: Final = "a secret of thirty-two letters.."
# Shortens the time windows and thresholds of the rules to seconds, so that a test can wait for them.
SHORTER: Final = {
    "[15m:15s]": "[1m:1s]",
    "[5m:15s]": "[10s:1s]",
    "[3m:15s]": "[6s:1s]",
    "[2m:15s]": "[6s:1s]",
    "[1m:15s]": "[2s:1s]",
    "[30m]": "[1m]",
    "[15m]": "[15s]",
    "[5m]": "[10s]",
    "[3m]": "[3s]",
    "[1d]": "[30s]",
    "< 15 * 60": "< 60",
    "> 600": "> 5",
    "> 2 * 86400": "> 10",
}


def shortened_rules() -> dict[str, Any]:
    """Return the alert rules, with durations short enough to see alerts fire and resolve."""
    text = (CLUSTER / "alerts.yml").read_text("utf-8")
    for long, short in SHORTER.items():
        assert long in text, f"no rule contains {long}"
        text = text.replace(long, short)
    rules: dict[str, Any] = yaml.safe_load(text)
    for rule in rules["groups"][0]["rules"]:
        if "for" in rule:
            rule["for"] = "2s"
    return rules


class Replicas:
    """A cluster on 127.0.0.1, with ops ports.

    Args:
        directory: an empty directory for all files.
        script: a Python file that starts a replica, instead of `raftcoord.server`.
        settings: configuration that applies to every replica.
    """

    def __init__(self, directory: Path, *, script: str = "", **settings: Any) -> None:
        self._folder, self._script, self._settings = directory, script, settings
        self._processes: dict[str, subprocess.Popen[bytes]] = {}
        self._reserved = reserve([0] * 9)
        ports = [port.address for port in self._reserved]
        self.clients, self._peers, self._http = (
            dict(zip(NAMES, ports[at : at + 3], strict=True)) for at in (0, 3, 6)
        )

    def __enter__(self) -> Self:
        for name in NAMES:
            self.start(name, script=self._script)
        return self

    def __exit__(
        self, kind: type[BaseException] | None, error: BaseException | None, trace: TracebackType | None
    ) -> None:
        for process in self._processes.values():
            process.kill()
            process.wait()
        for port in self._reserved:
            port.close()

    @property
    def address(self) -> str:
        """The comma-separated client addresses."""
        return ",".join(self.clients.values())

    def data_dir(self, name: str) -> Path:
        """Return a replica's data directory."""
        return self._folder / name

    def start(
        self, name: str, *, script: str = "", environment: dict[str, str] | None = None, **settings: Any
    ) -> None:
        """Start or restart a replica."""
        config = {
            "name": name,
            "data_dir": str(self.data_dir(name)),
            "listen": self.clients[name],
            "bootstrap": "auto",
        }
        config |= {"ops_listen": self._http[name], "secret": SECRET, **self._settings, **settings}
        path = self._folder / f"{name}.toml"
        path.write_text(toml_text({**config, "peers": self._peers}), "utf-8")
        command = [script] if script else ["-m", "raftcoord.server"]
        self._run(name, [sys.executable, *command, "--config", str(path)], environment)

    def stop(self, name: str, with_signal: int = signal.SIGKILL) -> None:
        """Signal a process and wait for it to exit."""
        process = self._processes.pop(name)
        process.send_signal(with_signal)
        process.wait()

    def signal(self, name: str, number: int) -> None:
        """Send a signal to a process."""
        self._processes[name].send_signal(number)

    def _run(self, name: str, command: list[str], environment: dict[str, str] | None = None) -> None:
        with (self._folder / f"{name}.log").open("ab") as log:
            self._processes[name] = subprocess.Popen(
                command,
                stdin=subprocess.DEVNULL,
                stdout=log,
                stderr=log,
                env={**os.environ, **(environment or {})},
            )


class Monitored(Replicas):
    """A cluster and a Prometheus that scrapes it."""

    def __enter__(self) -> Self:
        super().__enter__()
        self._reserved += reserve([0])
        self._prometheus = self._reserved[-1].address
        self._start_prometheus()
        return self

    def leader(self) -> str:
        """Wait for a leader and return its name."""
        return next(iter(self.until_series("raftcoord_ready_leader == 1")))

    def until_connected(self) -> None:
        """Wait until Prometheus sees a leader that is connected to both followers."""
        connected = "sum(raftcoord_peer_connected and on (instance) raftcoord_ready_leader == 1) == 2"
        self.until_series(connected)

    def until_series(self, expression: str) -> dict[str, float]:
        """Wait until a PromQL expression has a result, and return it."""
        found: dict[str, float] = self._until(lambda: self.series(expression), 60)
        return found

    def series(self, expression: str) -> dict[str, float]:
        """Return the current value of a PromQL expression for each replica."""
        found = self._query_api("query?query=" + quote(expression, safe=""))["result"]
        by_address = {address: name for name, address in self._http.items()}
        return {by_address.get(row["metric"].get("instance"), ""): float(row["value"][1]) for row in found}

    def firing(self) -> set[str]:
        """Return the names of the firing alerts."""
        return {
            alert["labels"]["alertname"]
            for alert in self._query_api("alerts")["alerts"]
            if alert["state"] == "firing"
        }

    def until_firing(self, *alerts: str, within_s: float = 120.0) -> float:
        """Wait until exactly these alerts are firing, and return the elapsed seconds."""
        started_at = time.monotonic()
        self._until(lambda: self.firing() == set(alerts), within_s)
        return time.monotonic() - started_at

    def _until(self, attempt: Callable[[], Any], within_s: float) -> Any:
        deadline = time.monotonic() + within_s
        while not (found := attempt()):
            assert time.monotonic() < deadline, f"firing after {within_s:g} s: {self.firing()}"
            time.sleep(0.2)
        return found

    def _start_prometheus(self) -> None:
        assert PROMETHEUS is not None
        jobs = [{"job_name": "raftcoord", "static_configs": [{"targets": list(self._http.values())}]}]
        rules, config = self._folder / "alerts.yml", self._folder / "prometheus.yml"
        rules.write_text(yaml.safe_dump(shortened_rules()), "utf-8")
        intervals = {
            "scrape_interval": f"{SCRAPE_S}s",
            "scrape_timeout": f"{SCRAPE_S}s",
            "evaluation_interval": "1s",
        }
        config.write_text(
            yaml.safe_dump({"global": intervals, "rule_files": [str(rules)], "scrape_configs": jobs}), "utf-8"
        )
        options = [f"--config.file={config}", f"--web.listen-address={self._prometheus}"]
        options += [f"--storage.tsdb.path={self._folder / 'prometheus'}"]
        self._run("prometheus", [PROMETHEUS, *options])
        self._until(self._is_ready, 30)

    def _is_ready(self) -> bool:
        try:
            with urlopen(f"http://{self._prometheus}/-/ready", timeout=5):
                return True
        except HTTPError as response:
            response.close()
            return False
        except OSError:
            return False

    def _query_api(self, what: str) -> Any:
        with urlopen(f"http://{self._prometheus}/api/v1/{what}", timeout=5) as answer:
            return json.load(answer)["data"]
