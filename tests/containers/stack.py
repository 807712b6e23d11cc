"""Runs `cluster/compose.yaml` from a temporary copy of the repository, with the `docker` command.

A test shares no container, volume, network or image with a Compose project of the developer, because the
project and its image get a random name. An override file holds every other difference from the guide.
"""

import contextlib
import json
import os
import shutil
import subprocess
from collections.abc import Iterator
from pathlib import Path

import yaml

ROOT = Path(__file__).resolve().parents[2]
COMMAND_LIMIT_S = 500
# `.ci/containers` sets these for Podman, which cannot pull images there.
ULIMITS = dict(each.split("=") for each in os.environ.get("RAFTCOORD_TEST_ULIMITS", "").split())
HAS_REGISTRY = "RAFTCOORD_TEST_NO_REGISTRY" not in os.environ
PULLED_SERVICES = ("prometheus", "grafana")


class Stack:
    """A Compose project. `name` is also the name of its image."""

    def __init__(self, directory: Path) -> None:
        self.name = f"raftcoord-test-{os.urandom(4).hex()}"
        self.directory = directory / "cluster"
        for name in ("cluster", "raftcoord"):
            shutil.copytree(
                ROOT / name, directory / name, ignore=shutil.ignore_patterns(".env", "__pycache__")
            )
        for name in ("pyproject.toml", "README.md", "LICENSE"):
            shutil.copy(ROOT / name, directory)
        inherited = {name: value for name, value in os.environ.items() if not name.startswith("COMPOSE_")}
        self._environment = inherited | {"COMPOSE_PROJECT_NAME": self.name}
        self.write_compose_file((self.directory / "compose.yaml").read_text("utf-8"))

    def write_compose_file(self, text: str) -> None:
        """Replace `compose.yaml`, and write the overrides for its services."""
        own = {"image": self.name, "ulimits": {name: int(value) for name, value in ULIMITS.items()}}
        pulled = {} if HAS_REGISTRY else {"profiles": ["needs-registry"]}
        services = {
            name: dict(pulled if name in PULLED_SERVICES else own)
            for name in yaml.safe_load(text)["services"]
        }
        (self.directory / "compose.yaml").write_text(text, "utf-8")
        (self.directory / "compose.override.yaml").write_text(json.dumps({"services": services}), "utf-8")

    def attempt(self, script: str) -> subprocess.CompletedProcess[str]:
        """Run shell commands in `cluster`, up to the first that fails."""
        return subprocess.run(
            ["bash", "-e", "-o", "pipefail", "-c", script],
            cwd=self.directory,
            env=self._environment,
            stdin=subprocess.DEVNULL,
            capture_output=True,
            text=True,
            timeout=COMMAND_LIMIT_S,
        )

    def run(self, script: str) -> str:
        """Run shell commands that must succeed, and return their standard output."""
        done = self.attempt(script)
        if done.returncode != 0:
            logs = self.attempt("docker compose ps --all; docker compose logs --tail 20").stdout
            raise AssertionError(
                f"{script}\nexited with {done.returncode}:\n{done.stdout}{done.stderr}\n{logs}"
            )
        return done.stdout.strip()

    def cli(self, arguments: str, token: str = "") -> str:
        """Run a `raftcoord` command in the first replica's container. Admin commands need no token there."""
        option = f"--env RAFTCOORD_TOKEN={token}" if token else ""
        return self.run(f"docker compose exec {option} raftcoord-0 raftcoord {arguments}")

    def status(self) -> dict:
        """Return the cluster's status, once every voter has caught up."""
        return json.loads(self.cli("status --json --wait-caught-up 2m"))

    def inspect(self, container: str) -> dict:
        return json.loads(self.run(f"docker inspect {container}"))[0]

    def container_of(self, service: str) -> str:
        return self.run(f"docker compose ps --all --quiet {service}")

    def logs(self, container: str) -> str:
        return self.run(f"docker logs {container} 2>&1")

    @contextlib.contextmanager
    def container(self, options: str, command: str) -> Iterator[str]:
        """Start a container of the image on the project's network, with an open stdin, and yield its id."""
        limits = " ".join(f"--ulimit {name}={value}" for name, value in ULIMITS.items())
        common = f"--detach --interactive --network {self.name}_default {limits}"
        container = self.run(f"docker run {common} {options} {self.name} {command}")
        try:
            yield container
        finally:
            self.run(f"docker rm --force --volumes {container}")

    def remove(self) -> None:
        self.run(f"""
            export RAFTCOORD_SECRET=unused
            docker compose down --volumes --remove-orphans --timeout 0
            docker image ls --quiet {self.name} | xargs -r docker image rm --force
        """)
