"""Builds the image, and runs the commands of `docs/operations/docker.md` as printed.

The tests share one Compose project. Each leaves three running replicas, so any test can also run alone.
"""

import json
import re
import shlex
import urllib.error
import urllib.request

import pytest

from tests.containers.stack import HAS_REGISTRY, PULLED_SERVICES, ROOT, Stack
from tests.manual.pages import blocks_of
from tests.support.waiting import eventually

# A block that is added to the guide fails here, until a test runs it.
INSTALL, UPGRADE, RESTORE, RECOVER, SCALE_UP = (
    block.text for block in blocks_of((ROOT / "docs/operations/docker.md").read_text("utf-8"))
)
REPLICAS = ["raftcoord-0", "raftcoord-1", "raftcoord-2"]
ADDRESS = ",".join(f"{name}:7400" for name in REPLICAS)


@pytest.fixture(scope="module")
def installed(tmp_path_factory):
    stack = Stack(tmp_path_factory.mktemp("repository"))
    try:
        yield stack, stack.run(INSTALL).splitlines()[-1]
    finally:
        stack.remove()


@pytest.fixture
def stack(installed):
    return installed[0]


@pytest.fixture
def token(installed):
    return installed[1]


def call_gateway(token, route, **body):
    headers = {"Content-Type": "application/json"} | ({"Authorization": f"Bearer {token}"} if token else {})
    request = urllib.request.Request(f"http://127.0.0.1:7403/v1/{route}", json.dumps(body).encode(), headers)
    with urllib.request.build_opener(urllib.request.ProxyHandler({})).open(request, timeout=60) as response:
        return json.load(response)


def voters(stack):
    replicas = stack.status()["replicas"]
    return sorted(each["name"] for each in replicas if each.get("role") in ("leader", "follower"))


def test_installation_starts_healthy_services(stack):
    assert voters(stack) == REPLICAS
    running = stack.run("docker compose ps --services --status running").split()
    assert set(running) == {*REPLICAS, "http", *(PULLED_SERVICES if HAS_REGISTRY else ())}
    for service in (*REPLICAS, "http"):
        assert stack.inspect(stack.container_of(service))["State"]["Health"]["Status"] == "healthy"


def test_gateway_requires_the_printed_token(stack, token):
    call_gateway(token, "variable/set", name="greeting", value="hello")
    assert call_gateway(token, "variable/get", name="greeting")["value"] == "hello"
    with pytest.raises(urllib.error.HTTPError, match="401") as refused:
        call_gateway(None, "variable/get", name="greeting")
    refused.value.close()


def test_readme_program_finishes_through_a_killed_leader(stack, token):
    blocks = blocks_of((ROOT / "README.md").read_text("utf-8"))
    first = next(index for index, block in enumerate(blocks) if block.kind == "python")
    program, output = blocks[first].text, blocks[first + 1].text
    program = program.replace("LocalCluster() as cluster, Client(cluster)", "Client()")  # its production form
    client = f"--no-healthcheck --env RAFTCOORD_ADDRESS={ADDRESS} --env RAFTCOORD_TOKEN={token}"

    def lock_status():
        return json.loads(stack.cli("lock --status report", token))

    # Another client holds the program's lock, so that the leader dies while the program is running.
    with stack.container(client, "lock report -- sleep infinity") as holder:
        assert eventually(lambda: lock_status()["holder"])
        with stack.container(f"{client} --entrypoint python3", f"-c {shlex.quote(program)}") as reader:
            assert eventually(lambda: lock_status()["waiters"]), stack.logs(reader)
            leader = stack.container_of(stack.status()["leader"])
            stack.run(f"docker kill {leader}; docker wait {leader}")
            try:
                stack.run(f"docker stop -t 30 {holder}")
                assert stack.run(f"docker wait {holder} {reader}").split() == ["143", "0"], stack.logs(reader)
                assert stack.run(f"docker logs {reader}") == output.strip()
                assert not stack.inspect(leader)["State"]["Running"]
            finally:
                stack.run(f"docker start {leader}")
    assert voters(stack) == REPLICAS
    assert stack.cli("variable get 'reports written'", token) == "1"


def test_image_has_bytecode_for_every_module_that_it_imports(stack):
    program = (
        "import os, sys, urllib.request\n"
        "import raftcoord.cli.app, raftcoord.http_api.server, raftcoord.server.__main__\n"
        "cached = [module.__spec__.cached for module in list(sys.modules.values()) if module.__spec__]\n"
        "print(*(f'{os.path.exists(path)} {path}' for path in cached if path), sep='\\n')"
    )
    lines = stack.run(f"docker compose exec raftcoord-0 python3 -B -c {shlex.quote(program)}").splitlines()
    assert any("/urllib/" in line for line in lines)
    assert [line for line in lines if not line.startswith("True ")] == []


def test_starting_replica_stops_on_sigterm(stack):
    with stack.container("--no-healthcheck", "serve --config /dev/stdin") as starting:  # blocks in the read
        is_importing = f"docker exec {starting} grep -q msgspec /proc/1/maps"
        assert eventually(lambda: stack.attempt(is_importing).returncode == 0), stack.logs(starting)
        stack.run(f"docker stop -t 30 {starting}")
        assert stack.run(f"docker wait {starting}") == "143"  # 137 if the engine had to kill it


@pytest.mark.parametrize("service", ["raftcoord-2", "http"])
def test_running_service_shuts_down_gracefully(stack, service):
    stack.run(f"docker compose stop {service}")
    exit_code = stack.inspect(stack.container_of(service))["State"]["ExitCode"]
    stack.run(f"docker compose up --detach --wait {service}")
    assert exit_code == 0


@pytest.mark.parametrize(("memory", "warnings"), [("256m", 1), ("512m", 0)])
def test_replica_warns_below_the_minimum_memory(stack, memory, warnings):
    options = f"--no-healthcheck --memory {memory} --env RAFTCOORD_SECRET=$(openssl rand -hex 32)"
    serve = "serve --name r1 --peer r1=127.0.0.1:7401 --advertise 127.0.0.1:7400"
    with stack.container(options, serve) as replica:
        assert eventually(lambda: "ready name=r1" in stack.logs(replica)), stack.logs(replica)
        assert stack.logs(replica).count("memory_limit_low text='the memory limit is ") == warnings


def test_rolling_upgrade_replaces_every_container_and_keeps_the_data(stack, token):
    stack.cli("variable set upgraded 1", token)
    with (stack.directory / "Dockerfile").open("a", encoding="utf-8") as dockerfile:
        dockerfile.write("LABEL release=next\n")
    stack.run(UPGRADE)
    for service in (*REPLICAS, "http"):
        assert stack.inspect(stack.container_of(service))["Config"]["Labels"].get("release") == "next"
    assert voters(stack) == REPLICAS
    assert call_gateway(token, "variable/get", name="upgraded")["value"] == 1


def test_restore_goes_back_to_the_backup_and_recovery_keeps_later_writes(stack, token):
    (restore_line,) = (line for line in RESTORE.splitlines(keepends=True) if " restore " in line)
    (backup,) = re.findall(r"/backups/\S+", restore_line)
    stack.cli("variable set stage 1", token)
    stack.cli(f"backup {backup}")
    stack.cli("variable set stage 2", token)
    assert backup.removeprefix("/backups/") in stack.run(RESTORE).split()
    assert voters(stack) == REPLICAS
    assert call_gateway(token, "variable/get", name="stage")["value"] == 1

    # The directories from before the restore still have the value 2.
    stack.cli("variable set stage 3", token)
    stack.run(RESTORE.replace(restore_line, RECOVER.replace("raftcoord_data-", f"{stack.name}_data-")))
    assert len(set(re.findall(r"restored-\d+", stack.run("cat .env")))) == 2
    assert voters(stack) == REPLICAS
    assert call_gateway(token, "variable/get", name="stage")["value"] == 3


def test_scaling_up_and_down_keeps_the_data(stack, token):
    added = ["raftcoord-3", "raftcoord-4"]
    three = (stack.directory / "compose.yaml").read_text("utf-8")
    (last,) = re.findall(r"^  raftcoord-2:\n(?:    .*\n)+", three, re.MULTILINE)
    services = "".join(last.replace("-2", f"-{number}") for number in (2, 3, 4))
    five = three.replace(last, services).replace("\n  data-2:\n", "\n  data-2:\n  data-3:\n  data-4:\n")
    stack.cli("variable set scaled 1", token)

    stack.write_compose_file(five.replace("{0..2}", "{0..4}"))
    running = [stack.container_of(name) for name in REPLICAS]
    stack.run(SCALE_UP)
    assert eventually(lambda: voters(stack) == REPLICAS + added)
    assert [stack.container_of(name) for name in REPLICAS] == running

    for name in added:
        stack.cli(f"member remove {name}")
    stack.run(f"docker compose down --volumes {' '.join(added)}")
    stack.write_compose_file(three)
    stack.run("docker compose up --detach")
    assert voters(stack) == REPLICAS
    assert call_gateway(token, "variable/get", name="scaled")["value"] == 1
