"""What the Helm chart renders for its values. Needs helm-python-sdk, so it runs as part of `make package`."""

import re
import shutil
import subprocess
from pathlib import Path
from typing import Any

import pytest
import yaml

helm_python = pytest.importorskip("helm_python", reason="`make package` has Helm")

from manifest import CHART, CLUSTER, HEAD, IMAGE, MANIFEST, rendered  # noqa: E402

LARGE = 4 * 1024**3  # Helm renders numbers this large as 4.294967296e+09
# `helm upgrade --reuse-values` passes the previous chart's values, so newly added values are missing.
OLDER = {
    "replicas": 3,
    "secretName": "raftcoord",
    "formed": True,
    "storage": "10Gi",
    "memory": "2Gi",
    "cpu": "500m",
}
OLDER |= {"storageClass": "", "nodeSelector": {"disk": "ssd"}, "settings": {"log_format": "json"}}
ALL = {
    "replicas": 5,
    "bootstrap": "manual",
    "backupClaim": "backups",
    "tlsSecret": "certificate",
    "maintenance": "raftcoord-0",
    "imagePullSecrets": [{"name": "registry"}],
    "tolerations": [{"key": "dedicated", "operator": "Exists"}],
    "affinity": {"podAntiAffinity": {}},
    "volumes": [{"name": "more", "emptyDir": {}}],
    "volumeMounts": [{"name": "more", "mountPath": "/more"}],
    "settings": {"limits_store_bytes_max": LARGE, "data_dir": "/var/lib/raftcoord/restored"},
}
PROXY = {"podSelector": {"matchLabels": {"app": "ingress"}}}
HTTP = {
    "replicas": 3,
    "tlsSecret": "http-certificate",
    "allowFrom": [PROXY],
    "settings": {"connections_max": 1_000_000},
    "nodeSelector": {"pool": "web"},
    "tolerations": [{"key": "web", "operator": "Exists"}],
    "affinity": {"nodeAffinity": {}},
}
POD = {
    "podLabels": {"team": "shop"},
    "podAnnotations": {"prometheus.io/scrape": "false"},
    "extraEnv": [{"name": "NODE", "valueFrom": {"fieldRef": {"fieldPath": "spec.nodeName"}}}],
    "topologySpreadConstraints": [
        {"topologyKey": "rack", "maxSkew": 1, "whenUnsatisfiable": "DoNotSchedule"}
    ],
}
SECURITY = {
    "podSecurityContext": {"runAsUser": "", "fsGroup": 2000},
    "securityContext": {"readOnlyRootFilesystem": False},
    "serviceAccount": {"create": True, "annotations": {"role": "backups"}},
}
OPERATOR = {"enabled": True, "labels": {"release": "prometheus"}}
EVERYTHING = IMAGE | ALL | POD | SECURITY | {"http": HTTP | POD, "monitoring": "watch"}
# Null removes a default, so these values are all that the chart gets.
REUSED = dict.fromkeys(yaml.safe_load((CHART / "values.yaml").read_text("utf-8"))) | OLDER | IMAGE
REUSED_WITH_PROXY = REUSED | {"http": {"replicas": 2, "behindProxy": True}}


def objects(values: dict[str, Any], chart: Path = CHART, release: str = "raftcoord") -> dict[str, Any]:
    """Return the rendered objects by `KIND/NAME`, which must be unique."""
    found = list(yaml.safe_load_all(rendered(IMAGE | values, chart, release)))
    by_name = {f"{each['kind']}/{each['metadata']['name']}": each for each in found}
    assert len(by_name) == len(found)
    return by_name


def templates(found: dict[str, Any]) -> list[dict[str, Any]]:
    """Return the pod templates of the replicas and of the gateways."""
    return [
        found[name]["spec"]["template"] for name in ("StatefulSet/raftcoord", "Deployment/raftcoord-http")
    ]


def environment(template: dict[str, Any]) -> dict[str, Any]:
    (container,) = template["spec"]["containers"]
    variables = {
        each["name"].removeprefix("RAFTCOORD_"): each.get("value") or each["valueFrom"]
        for each in container["env"]
    }
    assert len(variables) == len(container["env"])
    return variables


def test_plain_manifest_matches_chart() -> None:
    assert MANIFEST.read_text("utf-8") == HEAD + rendered(IMAGE), "run python tools/manifest.py"


@pytest.mark.parametrize("values", [IMAGE, REUSED, IMAGE | {"bootstrap": "auto"}])
def test_automatic_bootstrap_is_an_opt_in_flag_with_matching_notes(values: dict[str, Any]) -> None:
    is_auto = values.get("bootstrap") == "auto"
    (container,) = objects(values)["StatefulSet/raftcoord"]["spec"]["template"]["spec"]["containers"]
    assert container["args"] == ["serve", "--bootstrap", "auto" if is_auto else "manual"]
    with helm_python.Chart.load(str(CHART)) as chart:
        text = "".join(chart.render(values, name="raftcoord", namespace="default").values())
    assert ("raftcoord init" in text) == (values is IMAGE)
    assert ("formed=true" in text) == is_auto
    assert "helm.sh/hook" not in text


@pytest.mark.parametrize(
    ("values", "delay_s"),
    [(IMAGE, 35), (REUSED, 35), ({"readinessDelaySeconds": 0}, 0), ({"readinessDelaySeconds": 65}, 65)],
)
def test_readiness_delay_holds_back_only_replica_readiness(values: dict[str, Any], delay_s: int) -> None:
    found = objects(values | {"http": HTTP})
    delays = {
        (container["name"], field): probe["initialDelaySeconds"]
        for template in templates(found)
        for container in template["spec"]["containers"]
        for field, probe in container.items()
        if field.endswith("Probe") and "initialDelaySeconds" in probe
    }
    assert delays == {("raftcoord", "readinessProbe"): delay_s}
    assert found["Service/raftcoord"]["spec"]["publishNotReadyAddresses"]


def test_chart_passes_helm_lint() -> None:
    assert not helm_python.lint(str(CHART), EVERYTHING, strict=True)["errors"]


def test_rendered_objects_match_kubernetes_schemas(tmp_path: Path) -> None:
    path = tmp_path / "objects.yaml"
    variants = (IMAGE | {"settings": {"secret_old": "none"}}, EVERYTHING, REUSED_WITH_PROXY)
    path.write_text("---\n".join(map(rendered, variants)), "utf-8")
    subprocess.run(["kubernetes-validate", "--strict", "--quiet", MANIFEST, path], check=True)


def test_values_of_older_chart_render_same_objects_as_defaults() -> None:
    assert objects(REUSED) == objects(OLDER)
    assert environment(templates(objects(REUSED_WITH_PROXY))[1])["HTTP_BEHIND_PROXY"] == "true"


@pytest.mark.parametrize(
    ("values", "message"),
    [
        ({"image": "", "replicas": 5}, "add --reuse-values"),
        ({"replicas": 4}, "replicas"),
        ({"readinessDelaySeconds": -1}, "readinessDelaySeconds"),
        ({"readinessDelaySeconds": "35s"}, "readinessDelaySeconds"),
        ({"http": {"replicas": 2}}, "http.tlsSecret"),
        ({"http": HTTP, "settings": {"tls_client_ca": "/tls/ca.crt"}}, "http.clientSecret"),
        ({"podLabels": {"app.kubernetes.io/instance": "other"}}, "podLabels"),
        ({"podSecurityContext": {"runAsUser": None}}, "runAsUser"),
        ({"enabled": False}, "condition: raftcoord.enabled"),
        ({"fullnameOverride": "a" * 53}, "52 characters"),
    ],
)
def test_invalid_values_are_refused_with_reason(values: dict[str, Any], message: str) -> None:
    with pytest.raises(helm_python.HelmError, match=message):
        objects(values)


def test_maintenance_pod_replaces_replicas_and_gets_their_volumes() -> None:
    found = objects(EVERYTHING)
    assert found["StatefulSet/raftcoord"]["spec"]["replicas"] == 0
    maintenance = found["Pod/raftcoord-maintenance"]
    assert maintenance["metadata"]["labels"] == POD["podLabels"]  # the Service must not select it
    for pod, claimed in ((templates(found)[0]["spec"], {"data"}), (maintenance["spec"], set())):
        mounted = {each["name"] for each in pod["containers"][0]["volumeMounts"]}
        assert mounted == {"data", "tmp", "backups", "tls", "more"}
        assert mounted == {each["name"] for each in pod["volumes"]} | claimed
        for field in ("imagePullSecrets", "tolerations", "affinity"):
            assert pod[field] == ALL[field]


def test_values_become_replica_settings() -> None:
    expected = {
        "PEERS": "raftcoord-{0..4}.raftcoord:7401",
        "BACKUP_DIR": "/backups",
        "TLS_CERT": "/tls/tls.crt",
        "LIMITS_STORE_BYTES_MAX": str(LARGE),
        "DATA_DIR": "/var/lib/raftcoord/restored",
    }
    assert expected.items() <= environment(templates(objects(EVERYTHING))[0]).items()


def test_gateways_have_own_selector_ingress_and_scheduling() -> None:
    found = objects(ALL | {"http": HTTP, "monitoring": "watch"})
    template = templates(found)[1]
    labels, pod = template["metadata"]["labels"], template["spec"]
    policy = found["NetworkPolicy/raftcoord-http"]["spec"]
    assert found["Service/raftcoord-http"]["spec"]["selector"] == labels
    assert found["PodDisruptionBudget/raftcoord-http"]["spec"]["selector"]["matchLabels"] == labels
    assert policy["podSelector"]["matchLabels"] == labels
    assert not found["Service/raftcoord"]["spec"]["selector"].items() <= labels.items()
    monitoring = {"namespaceSelector": {"matchLabels": {"kubernetes.io/metadata.name": "watch"}}}
    assert policy["ingress"] == [{"ports": [{"port": 7403}], "from": [PROXY, monitoring]}]
    assert [each["name"] for each in pod["volumes"]] == ["tmp", "tls"]  # no backups
    assert pod["volumes"][-1]["secret"]["secretName"] == HTTP["tlsSecret"]
    assert pod["imagePullSecrets"] == ALL["imagePullSecrets"]
    for field in ("nodeSelector", "tolerations", "affinity"):
        assert pod[field] == HTTP[field]
    assert environment(template) == {
        "ADDRESS": "raftcoord:7400",
        "HTTP_TLS_CERT": "/tls/tls.crt",
        "HTTP_TLS_KEY": "/tls/tls.key",
        "HTTP_CONNECTIONS_MAX": "1000000",
    }


def test_client_certificates_can_be_required_by_replicas_and_gateways() -> None:
    gate = {"settings": {"tls_client_ca": "/tls/ca.crt"}}
    replica, gateway = templates(objects(ALL | gate | {"http": HTTP | gate | {"clientSecret": "own"}}))
    variables, pod = environment(gateway), gateway["spec"]
    assert environment(replica)["TLS_CLIENT_CA"] == variables["HTTP_TLS_CLIENT_CA"] == "/tls/ca.crt"
    volume, mount = pod["volumes"][-1], pod["containers"][0]["volumeMounts"][-1]
    assert (volume["name"], volume["secret"]["secretName"]) == (mount["name"], "own")
    assert variables["CLIENT_CERT"] == f"{mount['mountPath']}/tls.crt"
    assert variables["CLIENT_KEY"] == f"{mount['mountPath']}/tls.key"
    from_own_secret = {"extraEnv": [{"name": "RAFTCOORD_CLIENT_CERT", "value": "/tls/client.pem"}]}
    assert objects(ALL | gate | {"http": HTTP | from_own_secret})


def test_pod_values_extend_defaults_and_leave_selectors_alone() -> None:
    found = objects(EVERYTHING)
    assert found["ServiceAccount/raftcoord"]["metadata"]["annotations"] == {"role": "backups"}
    for name, port in (("StatefulSet/raftcoord", "7402"), ("Deployment/raftcoord-http", "7403")):
        selector, template = found[name]["spec"]["selector"], found[name]["spec"]["template"]
        assert selector["matchLabels"].keys() == {"app.kubernetes.io/name", "app.kubernetes.io/instance"}
        assert template["metadata"] == {
            "labels": selector["matchLabels"] | {"team": "shop"},
            "annotations": {"prometheus.io/scrape": "false", "prometheus.io/port": port},
        }
        pod = template["spec"]
        (spread,) = pod["topologySpreadConstraints"]
        assert (spread["topologyKey"], spread["labelSelector"]) == ("rack", selector)
        assert "NODE" in environment(template)
        assert pod["serviceAccountName"] == "raftcoord"
        context = pod["securityContext"] | pod["containers"][0]["securityContext"]
        assert "runAsUser" not in context
        assert (context["fsGroup"], context["readOnlyRootFilesystem"]) == (2000, False)
        assert (context["runAsNonRoot"], context["capabilities"]) == (True, {"drop": ["ALL"]})


def test_existing_service_account_is_used_but_not_created() -> None:
    found = objects({"serviceAccount": {"name": "ours", "automountToken": True}})
    pod = found["StatefulSet/raftcoord"]["spec"]["template"]["spec"]
    assert (pod["serviceAccountName"], pod["automountServiceAccountToken"]) == ("ours", True)
    assert "ServiceAccount/ours" not in found


@pytest.mark.parametrize("settings", [{}, {"secret_old": ""}])
def test_old_secret_comes_from_optional_key_of_cluster_secret(settings: dict[str, str]) -> None:
    template = objects({"settings": settings, "secretName": "ours"})["StatefulSet/raftcoord"]["spec"][
        "template"
    ]
    reference = {"name": "ours", "key": "secret_old", "optional": True}
    assert environment(template)["SECRET_OLD"] == {"secretKeyRef": reference}


@pytest.mark.parametrize("setting", ["secret", "secret_old"])
def test_secret_in_settings_moves_to_secret_whose_name_follows_value(setting: str) -> None:
    names = set()
    for value in ("first value", "second value"):
        found = objects({"settings": {setting: value}})
        variables = environment(found["StatefulSet/raftcoord"]["spec"]["template"])
        name = variables[setting.upper()]["secretKeyRef"]["name"]
        assert found.pop(f"Secret/{name}")["stringData"] == {setting: value}
        assert value not in str(found)
        names.add(name)
    assert len(names) == 2


def test_service_monitor_selects_metrics_ports_of_replicas_and_gateways() -> None:
    found = objects({"serviceMonitor": OPERATOR, "http": HTTP})
    monitor = found["ServiceMonitor/raftcoord"]
    assert monitor["metadata"]["labels"]["release"] == "prometheus"
    selector, scraped = monitor["spec"]["selector"], []
    (expression,) = selector["matchExpressions"]
    for service in (found["Service/raftcoord"], found["Service/raftcoord-http"]):
        labels = service["metadata"]["labels"]
        assert selector["matchLabels"].items() <= labels.items()
        assert labels[expression["key"]] in expression["values"]
        ports = {each["name"]: each["port"] for each in service["spec"]["ports"]}
        scraped += [ports[each["port"]] for each in monitor["spec"]["endpoints"] if each["port"] in ports]
    assert scraped == [7402, 7403]


def test_prometheus_rule_is_alerts_file_with_scope_on_every_metric() -> None:
    spec = objects({"prometheusRule": OPERATOR})["PrometheusRule/raftcoord"]["spec"]
    scope = 'namespace="default", app_kubernetes_io_instance="raftcoord"'
    for rule in spec["groups"][0]["rules"]:
        assert rule["expr"].count(scope) == len(re.findall(r"raftcoord_|process_|\bup\b", rule["expr"])) > 0
        rule["expr"] = rule["expr"].replace(f"{{{scope}}}", "").replace(f"{scope}, ", "")
    assert spec == yaml.safe_load((CLUSTER / "alerts.yml").read_text("utf-8"))


@pytest.mark.skipif(shutil.which("promtool") is None, reason="promtool is missing (Debian: prometheus)")
def test_prometheus_rule_selects_no_series_of_other_clusters(tmp_path: Path) -> None:
    spec = objects({"prometheusRule": OPERATOR})["PrometheusRule/raftcoord"]["spec"]
    (tmp_path / "rules.yml").write_text(yaml.safe_dump(spec), "utf-8")
    series = [
        {"series": f'raftcoord_ready_leader{{namespace="{namespace}", {release}}}', "values": "0x5"}
        for namespace in ("default", "other")
        for release in ('app_kubernetes_io_instance="raftcoord"', 'app_kubernetes_io_instance="other"')
    ]
    query = {"expr": "count(ALERTS)", "eval_time": "3m", "exp_samples": [{"labels": "{}", "value": 1}]}
    test = {"interval": "1m", "input_series": series, "promql_expr_test": [query]}
    (tmp_path / "test.yml").write_text(
        yaml.safe_dump({"rule_files": ["rules.yml"], "tests": [test]}), "utf-8"
    )
    subprocess.run(["promtool", "test", "rules", "test.yml"], cwd=tmp_path, check=True)


def test_template_names_cannot_collide_with_parent_chart() -> None:
    text = "".join(path.read_text("utf-8") for path in (CHART / "templates").iterdir())
    assert set(re.findall(r'define "(\w+)', text)) == {"raftcoord"}


def test_dependency_names_do_not_collide_with_parent_chart(tmp_path: Path) -> None:
    shutil.copytree(CHART, tmp_path / "charts" / "raftcoord")
    dependencies = [{"name": "raftcoord", "version": "*", "condition": "raftcoord.enabled"}]
    parent = {"apiVersion": "v2", "name": "shop", "version": "1.0.0", "dependencies": dependencies}
    (tmp_path / "Chart.yaml").write_text(yaml.safe_dump(parent), "utf-8")
    found = objects({"raftcoord": EVERYTHING | {"enabled": True}}, tmp_path, "shop")
    assert all(name.partition("/")[2].startswith("shop-raftcoord") for name in found)
    replicas = found["StatefulSet/shop-raftcoord"]["spec"]["template"]
    assert environment(replicas)["PEERS"] == "shop-raftcoord-{0..4}.shop-raftcoord:7401"
    gateways = found["Deployment/shop-raftcoord-http"]["spec"]["template"]
    assert environment(gateways)["ADDRESS"] == "shop-raftcoord:7400"
