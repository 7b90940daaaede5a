"""The manifests for Kubernetes against its schemas, and against each other."""

from pathlib import Path
from typing import Any

import pytest
import yaml

kubernetes_validate = pytest.importorskip("kubernetes_validate")

MANIFESTS = Path(__file__).parents[2] / "ops" / "kubernetes" / "kvorum.yaml"
DOCUMENTS: list[dict[str, Any]] = list(yaml.safe_load_all(MANIFESTS.read_text()))
SNAPSHOTS: list[dict[str, Any]] = list(yaml.safe_load_all(MANIFESTS.with_name("snapshots.yaml").read_text()))


def named(kind: str) -> dict[str, dict[str, Any]]:
    return {one["metadata"]["name"]: one for one in DOCUMENTS if one["kind"] == kind}


@pytest.mark.parametrize(
    "document", [*DOCUMENTS, *SNAPSHOTS], ids=lambda one: f"{one['kind']}-{one['metadata']['name']}"
)
def test_the_schema(document: dict[str, Any]) -> None:
    if document["apiVersion"].startswith("cert-manager.io/"):
        assert set(document) == {"apiVersion", "kind", "metadata", "spec"}  # its schemas come with cert-manager
    else:
        kubernetes_validate.validate(document, "1.31", strict=True)


def test_what_is_named_is_there() -> None:
    pods = named("StatefulSet")["kvorum"]["spec"]
    assert pods["serviceName"] in named("Service")
    labels = pods["template"]["metadata"]["labels"]
    selectors = [one["spec"]["selector"] for one in named("Service").values()]
    selectors += [one["spec"]["selector"]["matchLabels"] for one in named("PodDisruptionBudget").values()]
    assert all(selector == labels for selector in selectors)
    template = pods["template"]["spec"]
    (container,) = template["containers"]
    certificates = [one["spec"] for one in named("Certificate").values()]
    secrets = {one["secretName"] for one in certificates}
    mounted = {
        one["name"] for one in (*template["volumes"], *(one["metadata"] for one in pods["volumeClaimTemplates"]))
    }
    assert {one["secret"]["secretName"] for one in template["volumes"]} <= secrets
    assert {one["name"] for one in container["volumeMounts"]} == mounted
    assert {one["issuerRef"]["name"] for one in certificates} == set(named("Issuer"))
    ports = {one["name"] for one in container["ports"]}
    assert {container[f"{probe}Probe"]["httpGet"]["port"] for probe in ("readiness", "liveness", "startup")} <= ports


def test_snapshots_are_of_that_cluster() -> None:
    claim, job = SNAPSHOTS
    pod = job["spec"]["jobTemplate"]["spec"]["template"]["spec"]
    (container,) = pod["containers"]
    endpoint = next(one["value"] for one in container["env"] if one["name"] == "ETCDCTL_ENDPOINTS")
    host = endpoint.removeprefix("https://").removesuffix(":2379")
    certificates = {one["spec"]["secretName"]: one["spec"] for one in named("Certificate").values()}
    assert host in named("Service")
    assert host in certificates["kvorum-member"]["dnsNames"]
    snapshots, files = pod["volumes"]
    assert snapshots["persistentVolumeClaim"]["claimName"] == claim["metadata"]["name"]
    assert "client auth" in certificates[files["secret"]["secretName"]]["usages"]
    assert container["command"][1] in {mount["mountPath"] for mount in container["volumeMounts"]}


def test_applying_them_again_lets_no_pod_found_a_cluster() -> None:
    """What lets pods found one is an object that is made by hand, and removed once the cluster is there."""
    (container,) = named("StatefulSet")["kvorum"]["spec"]["template"]["spec"]["containers"]
    (founds,) = (one for one in container["env"] if one["name"] == "FOUNDS")
    source = founds["valueFrom"]["configMapKeyRef"]
    assert source["optional"]
    assert source["name"] not in named("ConfigMap")
    assert f"create configmap {source['name']} --from-literal={source['key']}=" in MANIFESTS.read_text()


def test_the_peer_ca_signs_no_other_certificate() -> None:
    pod = named("StatefulSet")["kvorum"]["spec"]["template"]["spec"]
    (container,) = pod["containers"]
    words = container["command"][2].split()
    (mount,) = (one for one in container["volumeMounts"] if one["mountPath"] == words[words.index("--peer-tls") + 1])
    (secret,) = (one["secret"]["secretName"] for one in pod["volumes"] if one["name"] == mount["name"])
    signers = {
        one["spec"]["secretName"]: named("Issuer")[one["spec"]["issuerRef"]["name"]]["spec"]
        for one in named("Certificate").values()
    }
    assert [name for name, signer in signers.items() if signer == signers[secret]] == [secret]
    assert signers[signers[secret]["ca"]["secretName"]] == {"selfSigned": {}}


def test_only_members_reach_the_peer_port() -> None:
    template = named("StatefulSet")["kvorum"]["spec"]["template"]
    members = {"matchLabels": template["metadata"]["labels"]}
    names = {one["containerPort"]: one["name"] for one in template["spec"]["containers"][0]["ports"]}
    policy = named("NetworkPolicy")["kvorum"]["spec"]
    assert policy["podSelector"] == members
    sources = [(names[one["port"]], rule.get("from")) for rule in policy["ingress"] for one in rule["ports"]]
    assert sources == [("peer", [{"podSelector": members}]), ("client", None), ("metrics", None)]
