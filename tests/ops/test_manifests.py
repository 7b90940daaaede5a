"""The manifests for Kubernetes against its schemas, and against each other."""

from pathlib import Path
from typing import Any

import pytest
import yaml

from kvorum.node.config import Config
from kvorum.node.flags import Start, parse

MANIFESTS = Path(__file__).parents[2] / "ops" / "kubernetes" / "kvorum.yaml"
DOCUMENTS: list[dict[str, Any]] = list(yaml.safe_load_all(MANIFESTS.read_text()))
SNAPSHOTS: list[dict[str, Any]] = list(yaml.safe_load_all(MANIFESTS.with_name("snapshots.yaml").read_text()))
BACKUP: dict[str, Any] = yaml.safe_load(MANIFESTS.with_name("backup.yaml").read_text())


def objects_of_kind(kind: str) -> dict[str, dict[str, Any]]:
    return {item["metadata"]["name"]: item for item in DOCUMENTS if item["kind"] == kind}


@pytest.mark.slow
@pytest.mark.parametrize(
    "document", [*DOCUMENTS, *SNAPSHOTS, BACKUP], ids=lambda item: f"{item['kind']}-{item['metadata']['name']}"
)
def test_manifest_matches_kubernetes_schema(document: dict[str, Any]) -> None:
    if document["apiVersion"].startswith("cert-manager.io/"):
        assert set(document) == {"apiVersion", "kind", "metadata", "spec"}  # its schemas come with cert-manager
    else:
        pytest.importorskip("kubernetes_validate").validate(document, "1.31", strict=True)


def test_references_between_manifests_resolve() -> None:
    pods = objects_of_kind("StatefulSet")["kvorum"]["spec"]
    assert pods["serviceName"] in objects_of_kind("Service")
    labels = pods["template"]["metadata"]["labels"]
    selectors = [item["spec"]["selector"] for item in objects_of_kind("Service").values()]
    selectors += [item["spec"]["selector"]["matchLabels"] for item in objects_of_kind("PodDisruptionBudget").values()]
    assert all(selector == labels for selector in selectors)
    template = pods["template"]["spec"]
    (container,) = template["containers"]
    certificates = [item["spec"] for item in objects_of_kind("Certificate").values()]
    secrets = {item["secretName"] for item in certificates}
    mounted = {
        item["name"] for item in (*template["volumes"], *(item["metadata"] for item in pods["volumeClaimTemplates"]))
    }
    assert {item["secret"]["secretName"] for item in template["volumes"]} <= secrets
    assert {item["name"] for item in container["volumeMounts"]} == mounted
    assert {item["issuerRef"]["name"] for item in certificates} == set(objects_of_kind("Issuer"))
    ports = {item["name"] for item in container["ports"]}
    assert {container[f"{probe}Probe"]["httpGet"]["port"] for probe in ("readiness", "liveness", "startup")} <= ports


def test_snapshot_job_targets_the_clusters_service_and_certificates() -> None:
    claim, job = SNAPSHOTS
    pod = job["spec"]["jobTemplate"]["spec"]["template"]["spec"]
    (container,) = pod["containers"]
    endpoint = next(item["value"] for item in container["env"] if item["name"] == "ETCDCTL_ENDPOINTS")
    host = endpoint.removeprefix("https://").removesuffix(":2379")
    certificates = {item["spec"]["secretName"]: item["spec"] for item in objects_of_kind("Certificate").values()}
    assert host in objects_of_kind("Service")
    assert host in certificates["kvorum-member"]["dnsNames"]
    snapshots, files = pod["volumes"]
    assert snapshots["persistentVolumeClaim"]["claimName"] == claim["metadata"]["name"]
    assert "client auth" in certificates[files["secret"]["secretName"]]["usages"]
    assert container["command"][1] in {mount["mountPath"] for mount in container["volumeMounts"]}


def test_backup_deployment_has_one_writer_that_connects_like_the_snapshot_job() -> None:
    assert (BACKUP["spec"]["replicas"], BACKUP["spec"]["strategy"]) == (1, {"type": "Recreate"})
    pod = BACKUP["spec"]["template"]["spec"]
    (container,) = pod["containers"]
    job = SNAPSHOTS[1]["spec"]["jobTemplate"]["spec"]["template"]["spec"]
    assert all(variable in container["env"] for variable in job["containers"][0]["env"])
    assert job["volumes"][1] in pod["volumes"]
    mounts = {mount["name"]: mount["mountPath"] for mount in container["volumeMounts"]}
    assert set(mounts) == {volume["name"] for volume in pod["volumes"]}
    assert {"name": "TMPDIR", "value": mounts["temporary"]} in container["env"]
    assert f"--encryption-key-file={mounts['keys']}/keys" in container["command"]
    assert "--to=$(BACKUP_URL)" in container["command"] and "BACKUP_URL" in [one["name"] for one in container["env"]]
    assert f"--listen-metrics=0.0.0.0:{container['ports'][0]['containerPort']}" in container["command"]


def member_config() -> Config:
    """The settings of the pod kvorum-1."""
    (container,) = objects_of_kind("StatefulSet")["kvorum"]["spec"]["template"]["spec"]["containers"]
    flags = [flag.replace("$(POD)", "kvorum-1").replace("$(NAMESPACE)", "kvorum") for flag in container["args"]]
    started = parse(["kvorum", *flags], {}, read_file=lambda name: Path(name).read_bytes())
    assert isinstance(started, Start), started
    return started.config


def test_members_join_with_the_names_urls_and_data_that_start_member_gave_them() -> None:
    """A StatefulSet from an earlier manifest must upgrade in place."""
    config = member_config()
    assert (config.name, config.data_dir) == ("kvorum-1", "/var/lib/kvorum/data")
    urls = [str(url) for url in (*config.advertise_client_urls, *config.initial_advertise_peer_urls)]
    assert urls == [f"https://kvorum-1.kvorum-peers.kvorum.svc:{port}" for port in (2379, 2380)]
    assert config.join.peer_urls == tuple(f"https://kvorum-{n}.kvorum-peers.kvorum.svc:2380" for n in range(3))


def test_the_peer_ca_signs_no_other_certificate() -> None:
    pod = objects_of_kind("StatefulSet")["kvorum"]["spec"]["template"]["spec"]
    (container,) = pod["containers"]
    folder = str(Path(member_config().peer_tls.trusted_ca_file).parent)
    (mount,) = (item for item in container["volumeMounts"] if item["mountPath"] == folder)
    (secret,) = (item["secret"]["secretName"] for item in pod["volumes"] if item["name"] == mount["name"])
    signers = {
        item["spec"]["secretName"]: objects_of_kind("Issuer")[item["spec"]["issuerRef"]["name"]]["spec"]
        for item in objects_of_kind("Certificate").values()
    }
    assert [name for name, signer in signers.items() if signer == signers[secret]] == [secret]
    assert signers[signers[secret]["ca"]["secretName"]] == {"selfSigned": {}}


def test_network_policy_limits_peer_port_to_members() -> None:
    template = objects_of_kind("StatefulSet")["kvorum"]["spec"]["template"]
    members = {"matchLabels": template["metadata"]["labels"]}
    names = {item["containerPort"]: item["name"] for item in template["spec"]["containers"][0]["ports"]}
    policy = objects_of_kind("NetworkPolicy")["kvorum"]["spec"]
    assert policy["podSelector"] == members
    sources = [(names[item["port"]], rule.get("from")) for rule in policy["ingress"] for item in rule["ports"]]
    assert sources == [("peer", [{"podSelector": members}]), ("client", None), ("metrics", None)]


def test_every_pod_that_needs_root_presents_its_certificate() -> None:
    root = objects_of_kind("Certificate")["kvorum-admin"]["spec"]
    assert root["commonName"] == "root"
    for workload in (objects_of_kind("StatefulSet")["kvorum"], SNAPSHOTS[1]["spec"]["jobTemplate"], BACKUP):
        pod = workload["spec"]["template"]["spec"]
        (container,) = pod["containers"]
        (file,) = (Path(item["value"]) for item in container["env"] if item["name"].endswith("CTL_CERT"))
        (mount,) = (item["name"] for item in container["volumeMounts"] if item["mountPath"] == str(file.parent))
        assert [item["secret"]["secretName"] for item in pod["volumes"] if item["name"] == mount] == [
            root["secretName"]
        ]


def test_backup_pod_has_a_readiness_probe() -> None:
    (container,) = BACKUP["spec"]["template"]["spec"]["containers"]
    assert container["readinessProbe"]["httpGet"] == {"path": "/readyz", "port": container["ports"][0]["name"]}


def test_member_certificate_covers_every_name_of_the_service_and_kvorumctl_in_the_pod() -> None:
    names = objects_of_kind("Certificate")["kvorum-member"]["spec"]["dnsNames"]
    assert {"kvorum", "kvorum.kvorum", "kvorum.kvorum.svc", "kvorum.kvorum.svc.cluster.local"} <= set(names)
    (container,) = objects_of_kind("StatefulSet")["kvorum"]["spec"]["template"]["spec"]["containers"]
    variables = {item["name"]: item.get("value", "") for item in container["env"]}
    assert variables["KVORUMCTL_ENDPOINTS"].removeprefix("https://").removesuffix(":2379") in names
    folders = {str(Path(variables[f"KVORUMCTL_{name}"]).parent) for name in ("CACERT", "CERT", "KEY")}
    assert folders <= {mount["mountPath"] for mount in container["volumeMounts"]}
