"""Checks the files in `cluster/` for valid settings, and for mistakes that schemas do not catch."""

from __future__ import annotations

import argparse
import json
import re
from collections.abc import Iterator, Mapping
from pathlib import Path
from typing import Any

import pytest
import yaml

import raftcoord
from raftcoord.protocol.addresses import parse_address
from raftcoord.server.config.settings import ConfigError, ServerConfig, check_bootstrap_secret
from raftcoord.server.config.sources import add_arguments, load_config

CLUSTER = Path(__file__).resolve().parents[3] / "cluster"
NAMES = ["raftcoord-0", "raftcoord-1", "raftcoord-2"]
PORTS = {"clients": 7400, "peers": 7401, "http": 7402}


def image_environment() -> dict[str, str]:
    """Return the variables that the image sets."""
    text = (CLUSTER / "Dockerfile").read_text("utf-8").replace("\\\n", " ")
    return dict(re.findall(r"(RAFTCOORD_\w+)=(\S+)", text))


def settings(environment: Mapping[str, str], host: str, monkeypatch: pytest.MonkeyPatch) -> ServerConfig:
    """Return the settings of a replica in a container on a host of that name."""
    monkeypatch.setattr("socket.gethostname", lambda: host)
    parser = argparse.ArgumentParser()
    add_arguments(parser)
    loaded = load_config(parser.parse_args([]), {**image_environment(), **environment})
    assert loaded.warnings == ()
    return loaded.config


def check(configs: list[ServerConfig], hosts: list[str]) -> None:
    """Check that peers, clients and probes can reach replicas with these settings."""
    assert [config.name for config in configs] == NAMES
    for config, host in zip(configs, hosts, strict=True):
        assert config.members == dict(zip(NAMES, [f"{each}:7401" for each in hosts], strict=True))
        assert config.client_address == f"{host}:7400"
        listening = (config.listen, config.peer_listen, config.ops_listen)
        assert listening == tuple(f"[::]:{port}" for port in PORTS.values())


@pytest.fixture(scope="module")
def objects() -> dict[str, Any]:
    """The objects of the Kubernetes manifest by kind."""
    found = yaml.safe_load_all((CLUSTER / "kubernetes.yaml").read_text("utf-8"))
    return {each["kind"]: each["spec"] for each in found}


@pytest.fixture(scope="module")
def container(objects: dict[str, Any]) -> Any:
    (container,) = objects["StatefulSet"]["template"]["spec"]["containers"]
    return container


def test_pods_form_a_cluster(
    objects: dict[str, Any], container: dict[str, Any], monkeypatch: pytest.MonkeyPatch
) -> None:
    service = objects["StatefulSet"]["serviceName"]
    environment = {each["name"]: each.get("value", "from the Kubernetes Secret") for each in container["env"]}
    check(
        [settings(environment, name, monkeypatch) for name in NAMES], [f"{name}.{service}" for name in NAMES]
    )
    assert objects["StatefulSet"]["replicas"] == len(NAMES)
    # Commands in the pod need a temporary directory, and the rest is read-only.
    mounts = {each["name"]: each["mountPath"] for each in container["volumeMounts"]}
    assert mounts == {"data": image_environment()["RAFTCOORD_DATA_DIR"], "tmp": "/tmp"}


def test_pods_find_each_other_before_they_are_ready(objects: dict[str, Any]) -> None:
    assert objects["StatefulSet"]["podManagementPolicy"] == "Parallel"
    assert objects["Service"]["publishNotReadyAddresses"] is True
    assert objects["Service"]["clusterIP"] == "None"


def test_one_pod_at_a_time_is_away(objects: dict[str, Any]) -> None:
    assert objects["PodDisruptionBudget"]["maxUnavailable"] == 1
    labels = objects["StatefulSet"]["template"]["metadata"]["labels"]
    assert (
        objects["StatefulSet"]["selector"]
        == objects["PodDisruptionBudget"]["selector"]
        == {"matchLabels": labels}
    )
    assert objects["Service"]["selector"] == labels


def test_a_pod_that_ends_stays_a_member(container: dict[str, Any]) -> None:
    # Removing the member in `preStop` would lose the quorum during a rolling update.
    assert "lifecycle" not in container


def test_probes_reach_the_port_and_wait_for_a_long_recovery(container: dict[str, Any]) -> None:
    assert {each["name"]: each["containerPort"] for each in container["ports"]} == PORTS
    paths = {"startupProbe": "/healthz", "livenessProbe": "/healthz", "readinessProbe": "/readyz"}
    for probe, path in paths.items():
        assert container[probe]["httpGet"] == {"path": path, "port": "http"}
    assert container["startupProbe"]["periodSeconds"] * container["startupProbe"]["failureThreshold"] >= 1800


def test_variables_of_services_are_not_taken_for_settings(objects: dict[str, Any]) -> None:
    # Kubernetes would set RAFTCOORD_PORT and others, for a service of this name.
    assert objects["StatefulSet"]["template"]["spec"]["enableServiceLinks"] is False


def test_only_replicas_reach_the_port_for_replicas(objects: dict[str, Any]) -> None:
    policy = objects["NetworkPolicy"]
    labels = {"matchLabels": objects["StatefulSet"]["template"]["metadata"]["labels"]}
    assert (policy["podSelector"], policy["policyTypes"]) == (labels, ["Ingress"])
    senders = {rule["ports"][0]["port"]: rule.get("from") for rule in policy["ingress"]}
    assert senders == {7400: None, 7401: [{"podSelector": labels}], 7402: None}


def test_nothing_writes_the_memory_of_a_replica_to_a_file() -> None:
    # A core dump would contain the secret and all values.
    assert "LimitCORE=0" in (CLUSTER / "raftcoord.service").read_text("utf-8").splitlines()
    assert {service["ulimits"]["core"] for _, service in replicas_of_compose()} == {0}


def test_strangers_only_look_at_grafana() -> None:
    services = yaml.safe_load((CLUSTER / "compose.yaml").read_text("utf-8"))["services"]
    settings = services["grafana"]["environment"]
    assert settings["GF_AUTH_ANONYMOUS_ORG_ROLE"] == "Viewer"
    # Grafana's default password is public.
    assert (settings["GF_AUTH_DISABLE_LOGIN_FORM"], settings["GF_AUTH_BASIC_ENABLED"]) == ("true", "false")


def test_the_chart_is_of_this_release_and_has_a_schema_for_each_value(container: dict[str, Any]) -> None:
    chart, values = (
        yaml.safe_load((CLUSTER / "chart" / name).read_text("utf-8"))
        for name in ("Chart.yaml", "values.yaml")
    )
    schema = json.loads((CLUSTER / "chart" / "values.schema.json").read_text("utf-8"))
    assert chart["version"] == chart["appVersion"] == raftcoord.__version__
    assert container["image"].endswith(f":{raftcoord.__version__}")
    assert schema["properties"].keys() == {*values, "global"}
    assert schema["properties"]["http"]["properties"].keys() == values["http"].keys()
    assert values["image"] == ""  # otherwise `helm upgrade --set replicas=5` would replace the image


def replicas_of_compose() -> Iterator[tuple[str, dict[str, Any]]]:
    text = (CLUSTER / "compose.yaml").read_text("utf-8")
    found = yaml.safe_load(re.sub(r"\$\{\w+:-([^}]*)\}", r"\1", text))  # substitute the defaults
    return ((name, each) for name, each in found["services"].items() if name.startswith("raftcoord-"))


def test_containers_form_a_cluster(monkeypatch: pytest.MonkeyPatch) -> None:
    configs = []
    for name, service in replicas_of_compose():
        assert service["hostname"] == name
        configs.append(settings(service["environment"], name, monkeypatch))
        volumes = dict(volume.split(":") for volume in service["volumes"])
        assert volumes == {f"data-{name[-1]}": configs[-1].data_dir, "backups": configs[-1].backup_dir}
        assert f" {configs[-1].backup_dir}\n" in (CLUSTER / "Dockerfile").read_text("utf-8")
    check(configs, NAMES)


def test_one_service_builds_the_image_for_all() -> None:
    # Concurrent builds of the same image fail with "already exists".
    builds = {name for name, service in replicas_of_compose() if "build" in service}
    others = {name: service["pull_policy"] for name, service in replicas_of_compose() if name not in builds}
    assert len(builds) == 1
    assert set(others.values()) == {"never"}


def test_the_image_checks_the_port_for_http() -> None:
    port = parse_address(image_environment()["RAFTCOORD_OPS_LISTEN"])[1]
    text = (CLUSTER / "Dockerfile").read_text("utf-8")
    assert f"build_opener(ProxyHandler({{}})).open('http://127.0.0.1:{port}/healthz'" in text


def test_prometheus_asks_all_replicas() -> None:
    found = yaml.safe_load((CLUSTER / "prometheus.yml").read_text("utf-8"))
    job, gateways = found["scrape_configs"]
    assert gateways["static_configs"] == [{"targets": ["http:7403"]}]
    (group,) = job["static_configs"]
    assert group["targets"] == [f"{name}:{PORTS['http']}" for name, _ in replicas_of_compose()]


def test_nobody_begins_with_the_secret_of_the_example(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr("socket.gethostname", lambda: "host2")
    parser = argparse.ArgumentParser()
    add_arguments(parser)
    config = load_config(parser.parse_args(["--config", str(CLUSTER / "replica.example.toml")]), {}).config
    assert (config.name, config.client_address) == ("r2", "host2.example.org:7400")
    with pytest.raises(ConfigError, match="secret: a new cluster on a network needs a secret"):
        check_bootstrap_secret(config, is_new=True)
