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
from tests.ops.cluster_objects import CERT_MANAGER, machines
from tests.ops.control_plane import MISSING, ControlPlane, running_control_plane
from tests.servers import SUBJECT

pytestmark = pytest.mark.skipif(bool(MISSING), reason=f"not on PATH: {', '.join(MISSING)}")

MANIFESTS = Path(__file__).parents[2] / "ops" / "kubernetes" / "kvorum.yaml"
SIZE = 3
PATIENCE_S = 120.0


@pytest.fixture(scope="module")
def folder(tmp_path_factory: pytest.TempPathFactory) -> Path:
    return tmp_path_factory.mktemp("kubernetes")


@pytest.fixture(scope="module")
def store(folder: Path) -> Iterator[Cluster]:
    """Three members that ask API servers for certificates."""
    tls = folder / "tls"
    validity = certificates.Validity(datetime.datetime.now(datetime.UTC), days=2, renew_days=1)
    wanted = [certificates.CertificateSpec("member", ("127.0.0.1",)), certificates.CertificateSpec("client", ())]
    certificates.ensure_certificates(tls, wanted, validity)
    files = {"cert-file": "member.pem", "key-file": "member.key", "trusted-ca-file": "ca.pem"}
    flags = {name: str(tls / file) for name, file in files.items()} | {"client-cert-auth": "true"}
    cluster = Cluster(SUBJECT, folder, SIZE, flags)
    for member in cluster.members:  # tests ask without TLS, on the same port
        member.flags["listen-client-urls"] = f"https://{member.address},http://{member.address}"
    try:
        cluster.start()
        yield cluster
    finally:
        cluster.close()


@pytest.fixture(scope="module")
def plane(folder: Path, store: Cluster) -> Iterator[ControlPlane]:
    files = {"etcd-cafile": "ca.pem", "etcd-certfile": "client.pem", "etcd-keyfile": "client.key"}
    flags = {name: str(folder / "tls" / file) for name, file in files.items()}
    flags["etcd-servers"] = ",".join(f"https://{address}" for address in store.addresses)
    with running_control_plane(folder / "plane", flags) as plane:
        yield plane


def test_the_api_server_sees_its_store(plane: ControlPlane, store: Cluster) -> None:
    checks = plane.kubectl("get", "--raw=/readyz?verbose").splitlines()
    assert {"[+]etcd ok", "[+]etcd-readiness ok"} <= set(checks)
    assert plane.kubectl("get", "--raw=/livez/etcd") == "ok"
    sizes = [line for line in plane.kubectl("get", "--raw=/metrics").splitlines() if "apiserver_storage_size" in line]
    (size,) = (float(line.split()[-1]) for line in sizes if not line.startswith("#"))
    assert size > 0


def test_nothing_is_lost_with_the_leader(plane: ControlPlane, store: Cluster) -> None:
    """Whoever follows objects sees each one once, also over the loss of the member that leads."""
    plane.apply([{"apiVersion": "v1", "kind": "Namespace", "metadata": {"name": "shop"}}])
    names = [f"c{number}" for number in range(40)]
    created: list[str] = []

    def create() -> None:
        for name in names:
            wanted = ("--namespace=shop", "create", "configmap", name)
            wait_until(lambda wanted=wanted: is_there(plane.run(*wanted)), name, PATIENCE_S)
            created.append(name)

    def is_there(done: Any) -> bool:
        return done.returncode == 0 or "already exists" in done.stderr

    with plane.following("--namespace=shop", "configmaps", "--output=name") as seen:
        writer = threading.Thread(target=create)
        writer.start()
        wait_until(lambda: len(created) >= 10, "the first objects", PATIENCE_S)
        leader = store.wait_for_leader()
        leader.kill()
        writer.join()
        leader.start()
        wanted = {f"configmap/{name}" for name in names}
        wait_until(lambda: wanted <= set(seen()), "all objects to be seen", PATIENCE_S)
        assert len(seen()) == len(set(seen()))


def test_the_manifests_make_a_cluster(plane: ControlPlane) -> None:
    """By the commands that stand above them: all objects are accepted without a warning, and pods are made.

    Nobody runs the pods, so the test says that they are ready.
    """
    plane.apply([*CERT_MANAGER, *machines(SIZE + 1)])
    for kind in ("certificates", "issuers"):
        plane.kubectl("wait", "--for=condition=Established", f"crd/{kind}.cert-manager.io")
    for command in commands(MANIFESTS):
        if "rollout" in command:
            let_pods_be_ready(plane)
        run(plane, MANIFESTS, command)

    def may_go() -> int:
        budget = plane.get("--namespace=kvorum", "poddisruptionbudget", "kvorum")
        return budget["status"]["disruptionsAllowed"]

    wait_until(lambda: may_go() == 1, "one pod that may be taken away", PATIENCE_S)


def test_a_snapshot_can_be_had_at_once(plane: ControlPlane) -> None:
    """The manifests of the cluster are there from the test before."""
    snapshots = MANIFESTS.with_name("snapshots.yaml")
    for command in commands(snapshots):
        run(plane, snapshots, command)

    def has_machine() -> bool:
        pods = plane.get("--namespace=kvorum", "pods", "--selector=app=kvorum-snapshot")["items"]
        return bool(pods) and "nodeName" in pods[0]["spec"]

    wait_until(has_machine, "a machine for the job", PATIENCE_S)


def commands(manifests: Path) -> list[list[str]]:
    """Those that stand above the objects."""
    lines = re.findall(r"^# +(kubectl .*)", manifests.read_text(), re.MULTILINE)
    return [shlex.split(line, comments=True)[1:] for line in lines]


def run(plane: ControlPlane, manifests: Path, command: list[str]) -> None:
    """One of them, which warns of nothing. The file is applied whole."""
    printed = plane.kubectl(*(str(manifests) if word == manifests.name else word for word in command))
    if "apply" in command:
        lines = printed.splitlines()
        assert len(lines) == len(list(yaml.safe_load_all(manifests.read_text())))
        assert all(line.endswith(" created") for line in lines)


def let_pods_be_ready(plane: ControlPlane) -> None:
    """Waits until each pod has a machine and a volume of its own, then does what a machine would do."""

    def on_machines() -> dict[str, str]:
        pods = plane.get("--namespace=kvorum", "pods", "--selector=app=kvorum")["items"]
        return {pod["metadata"]["name"]: pod["spec"]["nodeName"] for pod in pods if "nodeName" in pod["spec"]}

    wait_until(lambda: len(on_machines()) == SIZE, "a machine for each pod", PATIENCE_S)
    assert len(set(on_machines().values())) == SIZE
    claims = plane.get("--namespace=kvorum", "persistentvolumeclaims")["items"]
    assert len({claim["spec"]["volumeName"] for claim in claims}) == SIZE
    ready = {"phase": "Running", "conditions": [{"type": "Ready", "status": "True"}]}
    change = f"--patch={json.dumps({'status': ready})}"
    for pod in on_machines():
        plane.kubectl("--namespace=kvorum", "patch", "pod", pod, "--subresource=status", change)
