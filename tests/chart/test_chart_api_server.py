"""Installs and upgrades the Helm chart on a real control plane, at the `restricted` Pod Security level.

`make test-kubernetes` installs the programs and runs these tests.
"""

import base64
import json
import os
import re
import shutil
from collections.abc import Iterator
from pathlib import Path
from typing import Any, Final

import pytest
import yaml

from jepsen_tests.releases import PUBLISHED
from tests.chart.control_plane import WAIT_S, ControlPlane, control_plane
from tests.support.waiting import eventually

pytestmark = pytest.mark.skipif("RAFTCOORD_TEST_KUBERNETES" not in os.environ, reason="make test-kubernetes")

ROOT: Final = Path(__file__).resolve().parents[2]
OLD_RELEASE: Final = PUBLISHED["0.4.0"]
GATEWAYS: Final = "http.replicas=1,http.behindProxy=true"
REPLICAS: Final = {f"raftcoord-{number}" for number in range(3)}


@pytest.fixture(scope="module")
def plane(tmp_path_factory: pytest.TempPathFactory) -> Iterator[ControlPlane]:
    """The working directory has the current `chart`, the `old` one, and a parent chart for each.

    `undelayed` is the last chart without a readiness delay.
    """
    folder = tmp_path_factory.mktemp("kubernetes")
    with control_plane(folder) as plane:
        shutil.copytree(ROOT / "cluster" / "chart", folder / "chart")
        plane.run(f"mkdir old; git -C '{ROOT}' archive {OLD_RELEASE}:cluster/chart | tar x -C old")
        archive = f"git -C '{ROOT}' archive {PUBLISHED['0.10.0']}:cluster/chart"
        plane.run(f"mkdir undelayed; {archive} | tar x -C undelayed")
        for chart in ("chart", "old"):
            shutil.copytree(folder / chart, folder / f"shop-{chart}" / "charts" / "raftcoord")
            dependency = {"name": "raftcoord", "version": "*", "condition": "raftcoord.enabled"}
            parent = {"apiVersion": "v2", "name": "shop", "version": "1.0.0", "dependencies": [dependency]}
            (folder / f"shop-{chart}" / "Chart.yaml").write_text(yaml.safe_dump(parent), "utf-8")
        yield plane


@pytest.fixture(autouse=True)
def restricted_namespace(plane: ControlPlane, request: pytest.FixtureRequest) -> None:
    name = request.node.originalname.replace("_", "-")[:40].strip("-") + os.urandom(4).hex()
    plane.run(f"""
        kubectl create namespace {name}
        kubectl label namespace {name} pod-security.kubernetes.io/{{enforce,warn}}=restricted
        kubectl config set-context --current --namespace {name}""")
    assert eventually(lambda: "default" in plane.get("serviceaccounts"), WAIT_S)


def admitted(plane: ControlPlane, count: int) -> dict[str, Any]:
    """Wait until the controllers have created this many pods, and return them."""
    assert eventually(lambda: len(plane.get("pods")) == count, WAIT_S)
    return plane.get("pods")


def uids(objects: dict[str, Any]) -> dict[str, str]:
    return {name: each["metadata"]["uid"] for name, each in objects.items()}


def test_restricted_level_refuses_pod_with_privilege_escalation(plane: ControlPlane) -> None:
    values = "image=raftcoord,maintenance=raftcoord-0,securityContext.allowPrivilegeEscalation=true"
    done = plane.attempt(f"helm install raftcoord chart --set {values}")
    assert done.returncode
    assert "violates PodSecurity" in done.stderr


def test_fresh_install_is_admitted_and_prints_next_steps(plane: ControlPlane) -> None:
    options = "serviceAccount.create=true,podLabels.team=shop,podSecurityContext.runAsUser="
    notes = plane.run(f"helm install raftcoord chart --set image=raftcoord,{GATEWAYS},{options}")
    assert "exec raftcoord-0 -- raftcoord token add" in notes
    pods = admitted(plane, 4)
    assert pods.keys() > REPLICAS
    assert "runAsUser" not in pods["raftcoord-0"]["spec"]["securityContext"]
    notes = plane.run("helm upgrade raftcoord chart --reuse-values --set maintenance=raftcoord-0")
    assert "All replicas are stopped" in notes
    assert "runAsUser" not in plane.get("pods")["raftcoord-maintenance"]["spec"]["securityContext"]


def test_plain_manifest_is_admitted(plane: ControlPlane) -> None:
    plane.run(f"kubectl apply -f '{ROOT}/cluster/kubernetes.yaml'")
    assert admitted(plane, 3).keys() == REPLICAS


@pytest.mark.parametrize("is_reusing", [True, False])
def test_upgrade_from_previous_chart_keeps_objects_and_hides_old_secret(
    plane: ControlPlane, is_reusing: bool
) -> None:
    values = f"--set image=raftcoord,{GATEWAYS},settings.secret_old=previous-secret,storage=1024Mi"
    plane.run(f"helm install raftcoord old {values}")
    admitted(plane, 4)
    kinds = ("statefulsets", "deployments", "services", "pvc", "networkpolicies", "pdb")
    before = [uids(plane.get(kind)) for kind in kinds]
    plane.run(f"helm upgrade raftcoord chart {'--reuse-values' if is_reusing else values}")
    assert [uids(plane.get(kind)) for kind in kinds] == before
    assert "previous-secret" not in str(plane.get("statefulsets"))
    plane.run("helm rollback raftcoord")


@pytest.mark.parametrize("install", ["old --set ", "chart --set bootstrap=auto,"])
def test_upgrade_ends_automatic_bootstrap_despite_reused_values(plane: ControlPlane, install: str) -> None:
    def arguments() -> list[str]:
        (container,) = plane.get("statefulsets")["raftcoord"]["spec"]["template"]["spec"]["containers"]
        return container.get("args", [])

    plane.run(f"helm install raftcoord {install}image=raftcoord")
    assert "manual" not in arguments()
    plane.run("helm upgrade raftcoord chart --reuse-values")
    assert arguments() == ["serve", "--bootstrap", "manual"]


def test_upgrade_keeps_secret_that_previous_chart_took_from_settings(plane: ControlPlane) -> None:
    """The previous chart rendered RAFTCOORD_SECRET twice, which only a client-side apply accepts."""
    client_side = "--server-side=false" if "--server-side" in plane.run("helm install --help") else ""
    plane.run(f"helm install raftcoord old {client_side} --set image=raftcoord,settings.secret=inline-secret")
    plane.run("helm upgrade raftcoord chart --reuse-values")
    (container,) = plane.get("statefulsets")["raftcoord"]["spec"]["template"]["spec"]["containers"]
    (variable,) = (each for each in container["env"] if each["name"] == "RAFTCOORD_SECRET")
    secret = plane.get("secrets")[variable["valueFrom"]["secretKeyRef"]["name"]]
    assert base64.b64decode(secret["data"]["secret"]) == b"inline-secret"


def test_dependency_is_installed_only_while_enabled(plane: ControlPlane) -> None:
    plane.run("helm install shop shop-chart --set raftcoord.enabled=false")
    assert not plane.get("statefulsets")
    plane.run("helm upgrade shop shop-chart --set raftcoord.enabled=true,raftcoord.image=raftcoord")
    assert admitted(plane, 3).keys() == {f"shop-{name}" for name in REPLICAS}


def test_dependency_upgrade_refuses_rename_that_would_abandon_volumes(plane: ControlPlane) -> None:
    plane.run("helm install shop shop-old --set raftcoord.image=raftcoord")
    before = uids(plane.get("statefulsets"))
    upgrade = "helm upgrade shop shop-chart --set raftcoord.image=raftcoord"
    (fix,) = re.findall(r"To keep its data, set (\S+)", plane.attempt(upgrade).stderr)
    plane.run(f"{upgrade},{fix}")
    assert uids(plane.get("statefulsets")) == before


@pytest.mark.parametrize(("chart", "prefix"), [("chart", ""), ("shop-chart", "raftcoord.")])
@pytest.mark.parametrize(("old", "new"), [("", "store"), ("store", "")])
def test_changed_name_override_is_refused(
    plane: ControlPlane, chart: str, prefix: str, old: str, new: str
) -> None:
    values = f"--set {prefix}image=raftcoord,{prefix}fullnameOverride="
    plane.run(f"helm install shop {chart} {values}{old}")
    before = uids(plane.get("statefulsets"))
    refusal = plane.attempt(f"helm upgrade shop {chart} {values}{new}").stderr
    (fix,) = re.findall(r"To keep its data, set (\S+)", refusal)
    plane.run(f"helm upgrade shop {chart} {values}{new},{fix}")
    assert uids(plane.get("statefulsets")) == before


def test_second_cluster_in_namespace_or_parent_chart_is_not_a_rename(plane: ControlPlane) -> None:
    longest = "a" * 52
    plane.run(f"helm install {longest} chart --set image=raftcoord,replicas=1")
    values = "raftcoord.image=raftcoord,raftcoord.replicas=1,raftcoord.fullnameOverride=shop"
    plane.run(f"""
        helm install shop shop-chart --set {values}
        cp -r shop-chart shop-twice""")
    path = plane.folder / "shop-twice" / "Chart.yaml"
    parent = yaml.safe_load(path.read_text("utf-8"))
    parent["dependencies"].append({"name": "raftcoord", "version": "*", "alias": "job_Store"})
    path.write_text(yaml.safe_dump(parent), "utf-8")
    plane.run(f"helm upgrade shop shop-twice --set {values},job_Store.image=raftcoord,job_Store.replicas=1")
    assert admitted(plane, 3).keys() == {f"{longest}-0", "shop-0", "shop-job-store-0"}


def test_documented_disk_enlargement_resizes_claims_and_keeps_pods(plane: ControlPlane) -> None:
    plane.create("StorageClass", "ssd", "storage.k8s.io/v1", provisioner="test", allowVolumeExpansion=True)
    for name in REPLICAS:
        volume = {"capacity": {"storage": "10Gi"}, "csi": {"driver": "test", "volumeHandle": name}}
        volume |= {"storageClassName": "ssd", "accessModes": ["ReadWriteOnce"]}
        plane.create("PersistentVolume", name, spec=volume)
    plane.run("helm install raftcoord chart --set image=raftcoord,storageClass=ssd")
    pods = uids(admitted(plane, 3))
    assert eventually(
        lambda: {each["status"]["phase"] for each in plane.get("pvc").values()} == {"Bound"}, WAIT_S
    )
    refusal = plane.attempt("helm upgrade raftcoord chart --reuse-values --set storage=20Gi").stderr
    (heading,) = re.findall(r'see "(.+)" in the manual', refusal)

    page = (ROOT / "docs" / "operations" / "kubernetes.md").read_text("utf-8")
    plane.run(page.split(f"## {heading}\n")[1].split("```")[1].removeprefix("sh"))

    stateful_set = plane.get("statefulsets")["raftcoord"]
    claims = [*plane.get("pvc").values(), *stateful_set["spec"]["volumeClaimTemplates"]]
    assert [each["spec"]["resources"]["requests"]["storage"] for each in claims] == ["20Gi"] * 4
    # The new StatefulSet adopts the pods, and considers them up to date.
    assert eventually(
        lambda: plane.get("statefulsets")["raftcoord"]["status"].get("updatedReplicas") == 3, WAIT_S
    )
    assert uids(plane.get("pods")) == pods


def report_readiness(plane: ControlPlane, pod: str, *, is_ready: bool) -> None:
    """Report a running pod's status, as a kubelet would."""
    status = {"phase": "Running", "conditions": [{"type": "Ready", "status": str(is_ready)}]}
    status["podIP"] = f"10.1.0.1{pod[-1]}"
    plane.run(f"kubectl patch pod {pod} --subresource=status -p '{json.dumps({'status': status})}'")


def set_readiness(plane: ControlPlane, pattern: str) -> None:
    """Report each pod as ready (+) or unready (-), and wait until the StatefulSet has counted them."""
    admitted(plane, len(pattern))
    for number, sign in enumerate(pattern):
        report_readiness(plane, f"raftcoord-{number}", is_ready=sign == "+")
    assert eventually(
        lambda: plane.get("statefulsets")["raftcoord"]["status"].get("readyReplicas") == pattern.count("+"),
        WAIT_S,
    )


def test_upgrade_that_would_lose_quorum_is_refused(plane: ControlPlane) -> None:
    upgrade = "helm upgrade raftcoord chart --reuse-values"
    plane.run(f"helm install raftcoord chart --set image=raftcoord; {upgrade}")
    set_readiness(plane, "-++")
    plane.run(f"{upgrade} --set monitoring=prometheus")  # restarts nothing
    plane.run(f"{upgrade} --set maintenance=raftcoord-0 --dry-run=server")
    refusal = plane.attempt(f"{upgrade} --set image=new").stderr
    assert "raftcoord-0 is not ready. A pod that has just started is unready for 35 s" in refusal
    (override,) = re.findall(r"set (\S+),", refusal)
    plane.run(f"{upgrade} --set image=new,{override} --dry-run=server")
    plane.run(f"{upgrade} --set {override}")
    assert "would lose the quorum" in plane.attempt(f"{upgrade} --set image=new").stderr


@pytest.mark.parametrize(("pattern", "replicas"), [("++-", 3), ("-++++", 5), ("+++--", 3)])
def test_upgrade_that_keeps_quorum_is_allowed(plane: ControlPlane, pattern: str, replicas: int) -> None:
    plane.run(f"helm install raftcoord chart --set image=raftcoord,replicas={len(pattern)}")
    set_readiness(plane, pattern)
    plane.run(f"helm upgrade raftcoord chart --set image=new,replicas={replicas}")


def readiness_delays(pods: dict[str, Any]) -> list[int]:
    """Return the readiness delay of each pod, in the order of their names."""
    probes = (pods[name]["spec"]["containers"][0]["readinessProbe"] for name in sorted(pods))
    return [probe.get("initialDelaySeconds", 0) for probe in probes]


@pytest.mark.parametrize("values", ["--reuse-values", "--set image=raftcoord"])
def test_upgrade_from_chart_without_readiness_delay_paces_its_own_rollout(
    plane: ControlPlane, values: str
) -> None:
    plane.run("helm install raftcoord undelayed --set image=raftcoord")
    set_readiness(plane, "+++")
    assert readiness_delays(plane.get("pods")) == [0, 0, 0]
    plane.run(f"helm upgrade raftcoord chart {values}")
    for delays in ([0, 0, 35], [0, 35, 35], [35, 35, 35]):
        assert eventually(lambda: readiness_delays(plane.get("pods")) == delays, WAIT_S)  # noqa: B023
        report_readiness(plane, f"raftcoord-{delays.index(35)}", is_ready=True)


def test_unready_pods_are_published_to_dns(plane: ControlPlane) -> None:
    """Cluster DNS serves the endpoints that are marked as ready."""
    plane.run("helm install raftcoord chart --set image=raftcoord")
    set_readiness(plane, "+--")

    def published() -> set[str]:
        endpoints = [each for one in plane.get("endpointslices").values() for each in one["endpoints"] or ()]
        return {each["hostname"] for each in endpoints if each["conditions"]["ready"]}

    assert eventually(lambda: published() == REPLICAS, WAIT_S)


def test_node_drain_waits_until_evicted_pod_is_ready_again(plane: ControlPlane) -> None:
    def evict(pod: str) -> str:
        eviction = json.dumps({"apiVersion": "policy/v1", "kind": "Eviction", "metadata": {"name": pod}})
        path = f"/api/v1/namespaces/{pods[pod]['metadata']['namespace']}/pods/{pod}/eviction"
        return plane.attempt(f"kubectl create --raw {path} -f -", eviction).stderr

    def wait_for_budget(healthy: int, allowed: int) -> None:
        expected = {"currentHealthy": healthy, "disruptionsAllowed": allowed}.items()
        assert eventually(lambda: expected <= plane.get("pdb")["raftcoord"]["status"].items(), WAIT_S)

    plane.run("helm install raftcoord chart --set image=raftcoord")
    pods = admitted(plane, 3)
    for evicted, following, pattern in (
        ("raftcoord-0", "raftcoord-1", "-++"),
        ("raftcoord-1", "raftcoord-2", "+-+"),
    ):
        set_readiness(plane, "+++")
        wait_for_budget(healthy=3, allowed=1)
        assert not evict(evicted)
        set_readiness(plane, pattern)  # the new pod is running, and in its readiness delay
        assert uids(plane.get("pods"))[evicted] != uids(pods)[evicted]
        wait_for_budget(healthy=2, allowed=0)
        assert "disruption budget" in evict(following)
