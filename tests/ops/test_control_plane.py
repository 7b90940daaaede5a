"""Kubernetes on kvorum: its API server with controllers and scheduler, and kvorum's own manifests at it."""

import datetime
import json
import re
import shlex
import threading
from collections.abc import Iterator
from pathlib import Path
from typing import Any

import pytest
import yaml

from loadtest.harness.cluster import Cluster
from loadtest.harness.launcher import wait_until
from ops import certificates
from tests.ops.cluster_objects import CERT_MANAGER, nodes_and_volumes
from tests.ops.control_plane import MISSING, ControlPlane, running_control_plane
from tests.servers import FAST_ELECTIONS, SUBJECT

pytestmark = [
    pytest.mark.live,
    pytest.mark.full,
    pytest.mark.skipif(bool(MISSING), reason=f"not on PATH: {', '.join(MISSING)}"),
]

MANIFESTS = Path(__file__).parents[2] / "ops" / "kubernetes" / "kvorum.yaml"
SIZE = 3
TIMEOUT_S = 120.0


@pytest.fixture(scope="module")
def folder(tmp_path_factory: pytest.TempPathFactory) -> Path:
    return tmp_path_factory.mktemp("kubernetes")


@pytest.fixture(scope="module")
def etcd_cluster(folder: Path) -> Iterator[Cluster]:
    """Three members that require client certificates."""
    tls = folder / "tls"
    validity = certificates.Validity(datetime.datetime.now(datetime.UTC), days=2, renew_days=1)
    expected = [certificates.CertificateSpec("member", ("127.0.0.1",)), certificates.CertificateSpec("client", ())]
    certificates.ensure_certificates(tls, expected, validity)
    files = {"cert-file": "member.pem", "key-file": "member.key", "trusted-ca-file": "ca.pem"}
    flags = {name: str(tls / file) for name, file in files.items()} | {"client-cert-auth": "true"}
    cluster = Cluster(SUBJECT, folder, SIZE, FAST_ELECTIONS | flags)
    for member in cluster.members:  # tests connect without TLS, on the same port
        member.flags["listen-client-urls"] = f"https://{member.address},http://{member.address}"
    try:
        cluster.start()
        yield cluster
    finally:
        cluster.close()


@pytest.fixture(scope="module")
def plane(folder: Path, etcd_cluster: Cluster) -> Iterator[ControlPlane]:
    files = {"etcd-cafile": "ca.pem", "etcd-certfile": "client.pem", "etcd-keyfile": "client.key"}
    flags = {name: str(folder / "tls" / file) for name, file in files.items()}
    flags["etcd-servers"] = ",".join(f"https://{address}" for address in etcd_cluster.addresses)
    with running_control_plane(folder / "plane", flags) as plane:
        yield plane


def test_apiserver_reports_etcd_healthy_with_storage_size(plane: ControlPlane, etcd_cluster: Cluster) -> None:
    checks = plane.kubectl("get", "--raw=/readyz?verbose").splitlines()
    assert {"[+]etcd ok", "[+]etcd-readiness ok"} <= set(checks)
    assert plane.kubectl("get", "--raw=/livez/etcd") == "ok"
    sizes = [line for line in plane.kubectl("get", "--raw=/metrics").splitlines() if "apiserver_storage_size" in line]
    (size,) = (float(line.split()[-1]) for line in sizes if not line.startswith("#"))
    assert size > 0


def test_leader_kill_loses_no_objects_or_watch_events(plane: ControlPlane, etcd_cluster: Cluster) -> None:
    """A watch sees each object once."""
    plane.apply([{"apiVersion": "v1", "kind": "Namespace", "metadata": {"name": "shop"}}])
    names = [f"c{number}" for number in range(40)]
    created: list[str] = []

    def create() -> None:
        for name in names:
            arguments = ("--namespace=shop", "create", "configmap", name)
            wait_until(lambda arguments=arguments: is_created(plane.run_kubectl(*arguments)), name, TIMEOUT_S)
            created.append(name)

    def is_created(done: Any) -> bool:
        return done.returncode == 0 or "already exists" in done.stderr

    with plane.watching("--namespace=shop", "configmaps", "--output=name") as seen:
        writer = threading.Thread(target=create)
        writer.start()
        wait_until(lambda: len(created) >= 10, "the first objects", TIMEOUT_S)
        leader = etcd_cluster.wait_for_leader()
        leader.kill()
        writer.join()
        leader.start()
        expected = {f"configmap/{name}" for name in names}
        wait_until(lambda: expected <= set(seen()), "all objects to be seen", TIMEOUT_S)
        assert len(seen()) == len(set(seen()))


def test_manifests_apply_cleanly_and_schedule_one_pod_per_node(plane: ControlPlane) -> None:
    """Runs the kubectl commands in the manifest's header: all objects are accepted without a warning, and pods are
    created.

    There is no kubelet, so the test marks the pods as ready, and runs no command in them.
    """
    plane.apply([*CERT_MANAGER, *nodes_and_volumes(SIZE + 1)])
    for kind in ("certificates", "issuers"):
        plane.kubectl("wait", "--for=condition=Established", f"crd/{kind}.cert-manager.io")
    for command in documented_commands(MANIFESTS):
        if "wait" in command:
            mark_pods_ready(plane)
        if "exec" not in command:
            run_documented_command(plane, MANIFESTS, command)

    def disruptions_allowed() -> int:
        budget = plane.get("--namespace=kvorum", "poddisruptionbudget", "kvorum")
        return budget["status"]["disruptionsAllowed"]

    wait_until(lambda: disruptions_allowed() == 1, "one pod that may be taken away", TIMEOUT_S)


def test_job_created_from_the_snapshot_cronjob_gets_a_node(plane: ControlPlane) -> None:
    """Relies on the cluster's manifests from the previous test."""
    snapshots = MANIFESTS.with_name("snapshots.yaml")
    for command in documented_commands(snapshots):
        run_documented_command(plane, snapshots, command)

    def is_scheduled() -> bool:
        pods = plane.get("--namespace=kvorum", "pods", "--selector=app=kvorum-snapshot")["items"]
        return bool(pods) and "nodeName" in pods[0]["spec"]

    wait_until(is_scheduled, "a machine for the job", TIMEOUT_S)


def documented_commands(manifests: Path) -> list[list[str]]:
    """The kubectl commands in the manifest's comments."""
    lines = re.findall(r"^# +(kubectl .*)", manifests.read_text(), re.MULTILINE)
    return [shlex.split(line, comments=True)[1:] for line in lines]


def run_documented_command(plane: ControlPlane, manifests: Path, command: list[str]) -> None:
    """It must print no warning, and `apply` must create every object."""
    printed = plane.kubectl(*(str(manifests) if word == manifests.name else word for word in command))
    if "apply" in command:
        lines = printed.splitlines()
        assert len(lines) == len(list(yaml.safe_load_all(manifests.read_text())))
        assert all(line.endswith(" created") for line in lines)


def mark_pods_ready(plane: ControlPlane) -> None:
    """Waits until each pod has its own node and volume, then sets its status as a kubelet would."""

    def node_by_pod() -> dict[str, str]:
        pods = plane.get("--namespace=kvorum", "pods", "--selector=app=kvorum")["items"]
        return {pod["metadata"]["name"]: pod["spec"]["nodeName"] for pod in pods if "nodeName" in pod["spec"]}

    wait_until(lambda: len(node_by_pod()) == SIZE, "a machine for each pod", TIMEOUT_S)
    assert len(set(node_by_pod().values())) == SIZE
    claims = plane.get("--namespace=kvorum", "persistentvolumeclaims")["items"]
    assert len({claim["spec"]["volumeName"] for claim in claims}) == SIZE
    ready = {"phase": "Running", "conditions": [{"type": "Ready", "status": "True"}]}
    change = f"--patch={json.dumps({'status': ready})}"
    for pod in node_by_pod():
        plane.kubectl("--namespace=kvorum", "patch", "pod", pod, "--subresource=status", change)
