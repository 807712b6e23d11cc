"""A real Kubernetes control plane on loopback: etcd, kube-apiserver and kube-controller-manager.

There is no node, so pods are admitted and claims are bound, but no container runs.
"""

import contextlib
import json
import os
import secrets
import subprocess
from collections.abc import Iterator
from pathlib import Path
from typing import Any, Final

from tests.support.loopback import free_addresses
from tests.support.waiting import eventually

CONTROLLERS: Final = (
    "deployment,disruption,endpointslice,garbagecollector,persistentvolume-binder,replicaset,serviceaccount,"
    "statefulset"
)
WAIT_S: Final = 120


class ControlPlane:
    """Runs kubectl and Helm against this control plane only, whatever the user's own configuration says."""

    def __init__(self, folder: Path) -> None:
        self.folder = folder
        self.environment = {"PATH": os.environ["PATH"], "HOME": str(folder)}
        self.environment["KUBECONFIG"] = str(folder / "kubeconfig")

    def attempt(self, script: str, stdin: str = "") -> subprocess.CompletedProcess[str]:
        command = ["bash", "-ec", script]
        return subprocess.run(
            command, input=stdin, cwd=self.folder, env=self.environment, capture_output=True, text=True
        )

    def run(self, script: str, stdin: str = "") -> str:
        """Run a shell script, which must succeed without a Pod Security warning, and return its output."""
        done = self.attempt(script, stdin)
        assert done.returncode == 0, done.stdout + done.stderr
        assert "PodSecurity" not in done.stderr
        return done.stdout

    def create(self, kind: str, name: str, api: str = "v1", **fields: Any) -> None:
        manifest = {"apiVersion": api, "kind": kind, "metadata": {"name": name}, **fields}
        self.run("kubectl create -f -", json.dumps(manifest))

    def get(self, kind: str) -> dict[str, Any]:
        """Return the objects of a kind in the current namespace, by name."""
        items = json.loads(self.run(f"kubectl get {kind} -o json"))["items"]
        return {each["metadata"]["name"]: each for each in items}


@contextlib.contextmanager
def control_plane(folder: Path) -> Iterator[ControlPlane]:
    plane, token = ControlPlane(folder), secrets.token_hex()
    client, peer, api = free_addresses(3)
    (folder / "tokens.csv").write_text(f"{token},admin,admin,system:masters\n", "utf-8")
    plane.run(f"""
        openssl req -x509 -newkey rsa:2048 -nodes -subj /CN=test -addext subjectAltName=IP:127.0.0.1 \
            -keyout api.key -out api.crt
        kubectl config set-cluster test --server https://{api} --certificate-authority api.crt
        kubectl config set-credentials test --token {token}
        kubectl config set-context test --cluster test --user test
        kubectl config use-context test""")
    with contextlib.ExitStack() as stack:

        def start(command: str) -> None:
            words = command.split()
            with (folder / f"{words[0]}.log").open("wb") as log:
                process = subprocess.Popen(words, cwd=folder, env=plane.environment, stdout=log, stderr=log)
            stack.enter_context(process)
            stack.callback(process.kill)

        start(f"""etcd --listen-client-urls http://{client} --advertise-client-urls http://{client}
            --listen-peer-urls http://{peer} --initial-advertise-peer-urls http://{peer}
            --initial-cluster default=http://{peer}""")
        start(f"""kube-apiserver --etcd-servers http://{client} --token-auth-file tokens.csv
            --bind-address 127.0.0.1 --advertise-address 127.0.0.1 --secure-port {api.rpartition(":")[2]}
            --endpoint-reconciler-type none --service-cluster-ip-range 10.96.0.0/24 --authorization-mode RBAC
            --tls-cert-file api.crt --tls-private-key-file api.key --service-account-issuer test
            --service-account-key-file api.key --service-account-signing-key-file api.key""")
        assert eventually(lambda: plane.attempt("kubectl get --raw /readyz").returncode == 0, WAIT_S)
        start(f"""kube-controller-manager --kubeconfig kubeconfig --secure-port 0 --leader-elect=false
            --flex-volume-plugin-dir plugins --controllers {CONTROLLERS}""")
        yield plane
