"""A simulated Kubernetes node: `pods.py node` runs pods; `pods.py kubectl …` and `helm …` change them.

Helm renders the real chart. Each pod has its own hostname, user, read-only root and volumes. The node
simulates StatefulSet update order, volume claims, probes, and the commands that the manual uses. It runs
as root in a sandbox (`systemd_sandbox.py`).
"""

import json
import re
import shutil
import subprocess
import sys
import time
from collections.abc import Callable
from itertools import pairwise
from pathlib import Path
from typing import Any, Final
from urllib.request import ProxyHandler, build_opener

import yaml

CLUSTER_DIR: Final = Path("/cluster")  # manifest, pods, secrets, and volumes by claim
SOURCE: Final = Path("/opt/source/cluster")
NETWORK: Final = "10.9.0"
FIRST_ADDRESSES: Final = {"raftcoord": 10, "raftcoord-http": 50}  # by Service
WAIT_S: Final = 90.0
POLL_EVERY_S: Final = 0.1
PROBE_DELAY_SHARE: Final = 0.03  # of `initialDelaySeconds`, or the manual's rollouts would take minutes
USER: Final = 10001  # also the group that owns the volumes
START: Final = """
set -e; hostname "$1"; user="$2"; shift 2
while [ "$1" != -- ]; do mount --bind "$1" "$2"; shift 2; done; shift
mount -o remount,ro,bind /
exec setpriv --reuid "$user" --regid "$user" --clear-groups --no-new-privs "$@"
"""


def address_of(pod: str) -> str:
    """Return a pod's address. Pods without a number share one."""
    service, _, number = pod.rpartition("-")
    return f"{NETWORK}.{FIRST_ADDRESSES[service] + int(number) if number.isdigit() else 100}"


def until(condition: Callable[[], Any], what: str) -> None:
    deadline = time.monotonic() + WAIT_S
    while not condition():
        if time.monotonic() > deadline:
            sys.exit(f"error: timed out waiting for {what}")
        time.sleep(POLL_EVERY_S)


# The node.


def desired_pods() -> dict[str, Any]:
    """Return the specifications of the pods that should run, by name."""
    manifest = CLUSTER_DIR / "manifest.yaml"
    found = {}
    for each in yaml.safe_load_all(manifest.read_text("utf-8")) if manifest.exists() else ():
        name, spec = each["metadata"]["name"], each["spec"]
        if each["kind"] == "Pod":
            found[name] = spec
        elif each["kind"] == "Deployment":
            found |= {f"{name}-{number}": spec["template"]["spec"] for number in range(spec["replicas"])}
        elif each["kind"] == "StatefulSet":
            for number in range(spec["replicas"]):
                claim = {"claimName": f"data-{name}-{number}"}
                volumes = [
                    *spec["template"]["spec"]["volumes"],
                    {"name": "data", "persistentVolumeClaim": claim},
                ]
                found[f"{name}-{number}"] = {**spec["template"]["spec"], "volumes": volumes}
    return found


def volume_path(volume: dict[str, Any], pod: str) -> Path:
    """Return a volume's directory, creating it if needed."""
    if "secret" in volume:
        directory = CLUSTER_DIR / "secrets" / str(volume["secret"]["secretName"])
        for file in directory.iterdir():
            file.chmod(volume["secret"].get("defaultMode", 0o644))
            shutil.chown(file, 0, USER)
        return directory
    claim = volume.get("persistentVolumeClaim", {"claimName": f"{pod}-{volume['name']}"})
    directory = CLUSTER_DIR / "volumes" / str(claim["claimName"])
    if not directory.exists():
        directory.mkdir(parents=True)
        directory.chmod(0o2770)
        shutil.chown(directory, 0, USER)
    return directory


def environment(container: dict[str, Any]) -> dict[str, str]:
    """Return the image's and the container's environment variables."""
    image = (SOURCE / "Dockerfile").read_text("utf-8").replace("\\\n", " ")
    variables = {
        **dict(re.findall(r"(RAFTCOORD_\w+)=(\S+)", image)),
        "PATH": "/opt/raftcoord/bin:/usr/bin:/bin",
    }
    for each in container.get("env", ()):
        if "value" in each:
            variables[each["name"]] = each["value"]
        else:
            key = each["valueFrom"]["secretKeyRef"]
            path = CLUSTER_DIR / "secrets" / key["name"] / key["key"]
            if path.exists() or not key.get("optional"):
                variables[each["name"]] = path.read_text("utf-8")
    return variables


def start(pod: str, spec: dict[str, Any]) -> subprocess.Popen[bytes]:
    """Start the container of a pod."""
    (container,) = spec["containers"]
    volumes = {each["name"]: each for each in spec["volumes"]}
    mounts = []
    for each in container["volumeMounts"]:
        Path(each["mountPath"]).mkdir(parents=True, exist_ok=True)
        mounts += [str(volume_path(volumes[each["name"]], pod)), each["mountPath"]]
    variables = environment(container)
    (CLUSTER_DIR / "pods" / f"{pod}.env").write_text(json.dumps(variables), "utf-8")
    command = container.get("command", ["raftcoord", *container.get("args", ["serve"])])
    settings = [f"{name}={value}" for name, value in variables.items()]
    user = str(spec["securityContext"]["runAsUser"])
    with (CLUSTER_DIR / "pods" / f"{pod}.log").open("ab") as log:
        enter = f"ip netns exec {pod} unshare --mount --uts bash -c".split()
        process = subprocess.Popen(
            [*enter, START, "start", pod, user, *mounts, "--", "env", "-i", *settings, *command],
            stdout=log,
            stderr=log,
        )
    (CLUSTER_DIR / "pods" / f"{pod}.pid").write_text(str(process.pid), "utf-8")
    return process


def create_network(pod: str) -> None:
    """Create a pod's network namespace, with an address on the shared bridge."""
    if subprocess.run(["ip", "netns", "add", pod], capture_output=True).returncode:
        return  # the namespace already exists
    link = "v" + address_of(pod).rpartition(".")[2]
    for command in (
        f"ip link add {link} type veth peer name eth0 netns {pod}",
        f"ip link set {link} master pods up",
        f"ip -n {pod} address add {address_of(pod)}/24 dev eth0",
        f"ip -n {pod} link set eth0 up",
        f"ip -n {pod} link set lo up",
    ):
        subprocess.run(command.split(), check=True)


def is_ready(pod: str, spec: dict[str, Any]) -> bool:
    """Run the container's readiness probe."""
    (container,) = spec["containers"]
    probe = container.get("readinessProbe")
    try:
        started_at = (CLUSTER_DIR / "pods" / f"{pod}.pid").stat().st_mtime
    except FileNotFoundError:
        return False
    if probe is None:
        return True
    if time.time() < started_at + probe.get("initialDelaySeconds", 0) * PROBE_DELAY_SHARE:
        return False
    port = {each["name"]: each["containerPort"] for each in container["ports"]}[probe["httpGet"]["port"]]
    try:
        with build_opener(ProxyHandler({})).open(
            f"http://{address_of(pod)}:{port}{probe['httpGet']['path']}", timeout=1
        ):
            return True
    except OSError:
        return False


def stop(pod: str, process: subprocess.Popen[bytes]) -> None:
    process.terminate()
    try:
        process.wait(30)
    except subprocess.TimeoutExpired:
        process.kill()
        process.wait()
    for ending in ("pid", "spec"):
        (CLUSTER_DIR / "pods" / f"{pod}.{ending}").unlink(missing_ok=True)


def run_node() -> None:
    """Reconcile the running pods with the manifest, forever."""
    for each in ("pods", "volumes", "secrets", "doomed"):
        (CLUSTER_DIR / each).mkdir(parents=True, exist_ok=True)
    subprocess.run(["ip", "link", "add", "pods", "type", "bridge"], check=True)
    subprocess.run(["ip", "address", "add", f"{NETWORK}.1/24", "dev", "pods"], check=True)
    subprocess.run(["ip", "link", "set", "pods", "up"], check=True)
    running: dict[str, tuple[subprocess.Popen[bytes], Any]] = {}
    while True:
        reconcile(running, desired_pods())
        time.sleep(POLL_EVERY_S)


def reconcile(running: dict[str, tuple[subprocess.Popen[bytes], Any]], specs: dict[str, Any]) -> None:
    """Reconcile once. Like a StatefulSet, update one pod at a time, highest ordinal first."""
    for pod in [pod for pod in running if pod not in specs or (CLUSTER_DIR / "doomed" / pod).exists()]:
        stop(pod, running.pop(pod)[0])
        (CLUSTER_DIR / "doomed" / pod).unlink(missing_ok=True)
    for claim in (CLUSTER_DIR / "doomed").glob("data-*"):
        if claim.name.removeprefix("data-") not in running:
            shutil.rmtree(CLUSTER_DIR / "volumes" / claim.name, ignore_errors=True)
            claim.unlink()
    for pod, spec in specs.items():
        if pod not in running or running[pod][0].poll() is not None:
            create_network(pod)
            running[pod] = start(pod, spec), spec
            (CLUSTER_DIR / "pods" / f"{pod}.spec").write_text(json.dumps(spec), "utf-8")
    publish_dns([pod for pod in running if pod[-1].isdigit()])
    for pod in sorted(specs, reverse=True):
        if running[pod][1] != specs[pod]:
            stop(pod, running.pop(pod)[0])
            return
        if not is_ready(pod, specs[pod]):
            return


def publish_dns(pods: list[str]) -> None:
    """Publish DNS names for each pod and for its service, like a headless Service."""
    lines = [
        f"{address_of(pod)} {pod}.{service} {pod}\n{address_of(pod)} {service}\n"
        for pod in pods
        for service in [pod.rpartition("-")[0]]
    ]
    text = "127.0.0.1 localhost\n" + "".join(lines)
    if Path("/etc/hosts").read_text("utf-8") != text:
        Path("/etc/hosts").write_text(text, "utf-8")


# The commands.


def is_up_to_date(pod: str, spec: dict[str, Any]) -> bool:
    path = CLUSTER_DIR / "pods" / f"{pod}.spec"
    return path.exists() and json.loads(path.read_text("utf-8")) == spec and is_ready(pod, spec)


def kubectl(arguments: list[str]) -> int:
    """Simulate one kubectl command from the manual."""
    options = dict(
        each.removeprefix("--").split("=", 1) for each in arguments if re.match("--[a-z-]+=", each)
    )
    words = [each for each in arguments if not each.startswith("--")]
    match words:
        case ["create", "secret", kind, name]:
            directory = CLUSTER_DIR / "secrets" / name
            directory.mkdir(parents=True)
            if kind == "tls":
                shutil.copy(options["cert"], directory / "tls.crt")
                shutil.copy(options["key"], directory / "tls.key")
            else:
                key, value = options["from-literal"].split("=", 1)
                (directory / key).write_text(value, "utf-8")
        case ["rollout", "status", _]:
            until(
                lambda: all(is_up_to_date(*each) for each in desired_pods().items()), "the pods to be ready"
            )
        case ["wait", _]:
            pod = words[1].removeprefix("pod/")
            until(lambda: pod in desired_pods() and is_up_to_date(pod, desired_pods()[pod]), words[1])
        case ["delete", kind, *names]:
            for name in names:
                (CLUSTER_DIR / "doomed" / name).touch()
            if options.get("wait") != "false":
                until(
                    lambda: not any((CLUSTER_DIR / "doomed" / name).exists() for name in names),
                    f"{kind} to go",
                )
        case ["exec", pod, *_]:
            pid = (CLUSTER_DIR / "pods" / f"{pod}.pid").read_text("utf-8")
            variables = json.loads((CLUSTER_DIR / "pods" / f"{pod}.env").read_text("utf-8"))
            enter = f"nsenter -t {pid} --root --wd --mount --uts --net setpriv --reuid {USER} --regid {USER}"
            settings = [f"{name}={value}" for name, value in variables.items()]
            command = arguments[arguments.index("--") + 1 :]
            return subprocess.run(
                [*enter.split(), "--clear-groups", "env", "-i", *settings, *command]
            ).returncode
        case _:
            sys.exit(f"error: unsupported command: {arguments}")
    return 0


def helm(arguments: list[str]) -> int:
    """Install or upgrade a release."""
    import helm_python  # type: ignore[import-not-found, unused-ignore]

    values, stored = dict[str, Any](), CLUSTER_DIR / "values.json"
    if "--reuse-values" in arguments:
        values = json.loads(stored.read_text("utf-8"))
    for option, expression in pairwise(arguments):
        if option == "--set":
            for name, value in helm_python.parse_set_string(expression).items():
                old = values.get(name)
                values[name] = (
                    {**old, **value} if isinstance(value, dict) and isinstance(old, dict) else value
                )
    try:
        with helm_python.Chart.load(str(SOURCE / "chart")) as chart:
            files = chart.render(values, name=arguments[1], namespace="default")
    except helm_python.HelmError as error:
        sys.exit(f"Error: {error}")
    stored.write_text(json.dumps(values), "utf-8")
    new = CLUSTER_DIR / "manifest.new"
    texts = (text.strip() for name, text in files.items() if name.endswith(".yaml"))
    new.write_text("---\n".join(text + "\n" for text in texts if text), "utf-8")
    new.rename(CLUSTER_DIR / "manifest.yaml")
    return 0


if __name__ == "__main__":
    if sys.argv[1] == "node":
        run_node()
    sys.exit({"kubectl": kubectl, "helm": helm}[sys.argv[1]](sys.argv[2:]))
