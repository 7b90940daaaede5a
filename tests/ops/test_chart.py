"""The Helm chart's output, against Kubernetes' schemas and the commands that it runs. KVORUM_HELM may name helm."""

import json
import os
import re
import shutil
import subprocess
from functools import cache
from pathlib import Path

import pytest
import yaml

from kvorum.ctl.subcommands.declarative.reader import read_declaration
from kvorum.node.cluster_settings import effective_retention
from kvorum.node.flags import Start, parse
from kvorum.pb.operator_pb2 import ClusterSettings
from ops.kubernetes import chart_jobs
from tests.ops.fake_kubernetes import labels_of
from tests.waiting import DEADLINE_S

kubernetes_validate = pytest.importorskip("kubernetes_validate")

HELM = os.environ.get("KVORUM_HELM") or shutil.which("helm")
pytestmark = [
    pytest.mark.live,
    pytest.mark.slow,
    pytest.mark.skipif(HELM is None, reason="needs helm on PATH or in KVORUM_HELM (conda-forge: kubernetes-helm)"),
]

OPS = Path(__file__).parents[2] / "ops"
CHART = OPS / "helm" / "kvorum"
OPTIONS = (
    "auth.enabled=true,proxy.replicas=2,snapshots.schedule=@hourly,prometheus.scrape=true,prometheus.alerts=true,"
    "backup.url=/backup/db,backup.claim=backup,backup.keySecret=keys,backup.envSecret=aws,"
    "storage.className=fast,pod.imagePullSecrets[0].name=registry"
)
CUSTOM = (
    "commonLabels.team=a,commonAnnotations.owner=b,podLabels.tier=c,podAnnotations.mesh=d,jobs.resources.limits.cpu=7,"
    "extraEnv[0].name=TZ,extraEnv[0].value=UTC,extraEnvFrom[0].secretRef.name=later,service.type=LoadBalancer,"
    "extraVolumes[0].name=ca,extraVolumes[0].secret.secretName=later,service.annotations.internal=e,"
    "extraVolumeMounts[0].name=ca,extraVolumeMounts[0].mountPath=/ca,backup.args={--encryption-key-file=/ca/keys}"
)
VARIANTS = {
    "custom": f"{OPTIONS},{CUSTOM},bootstrap.from=backup",
    "default": "replicas=3",
    "apply": "apply.file.quota=8GiB,apply.args={--prune}",
    "backup": f"{OPTIONS},bootstrap.from=backup,bootstrap.time=14:02,proxy.credentials=true",
    "snapshot": "bootstrap.from=snapshot,tls.source=certManager",
    "survivor": "bootstrap.from=survivor,bootstrap.survivor=4,replicas=5,tls.source=existing,tls.secrets.peer=own",
}


def helm(*arguments):
    return subprocess.run([HELM, *arguments], capture_output=True, text=True, timeout=DEADLINE_S, check=False)


class UniqueKeyLoader(yaml.SafeLoader):
    def construct_mapping(self, node, deep=False):
        mapping = super().construct_mapping(node, deep)
        assert len(mapping) == len(node.value), f"duplicate key {node.start_mark}"
        return mapping


@cache
def render(values, *flags, chart=CHART):
    """Objects by `KIND/NAME`, without the hash in a Job's name."""
    done = helm("template", "db", str(chart), "--namespace=shop", f"--set=image=kvorum:1,{values}", *flags)
    assert done.returncode == 0, done.stderr
    items = list(filter(None, yaml.load_all(done.stdout, UniqueKeyLoader)))
    objects = {re.sub("-[0-9a-f]{8}$", "", f"{item['kind']}/{item['metadata']['name']}"): item for item in items}
    assert len(objects) == len(items), "an object is rendered twice"
    return objects


def templates(objects):
    for name, item in objects.items():
        spec = item.get("spec", item)
        if template := spec.get("jobTemplate", {}).get("spec", spec).get("template"):
            yield name, template


def pods(objects):
    return [(name, template["spec"]) for name, template in templates(objects)]


def is_early_job(item):
    return item["kind"] == "Job" and "pre-" in item["metadata"]["annotations"].get("helm.sh/hook", "")


def member_config(values):
    (container,) = render(values)["StatefulSet/db"]["spec"]["template"]["spec"]["containers"]
    words = [word.replace("$(POD)", "db-0") for word in container["args"]]
    variables = render(values)[f"ConfigMap/{container['envFrom'][0]['configMapRef']['name']}"].get("data", {})
    started = parse(["kvorum", *words], variables, read_file=lambda name: Path(name).read_bytes())
    assert isinstance(started, Start), started
    return started.config


@pytest.mark.parametrize("variant", VARIANTS)
def test_chart_passes_lint_and_matches_the_kubernetes_schemas(variant):
    done = helm("lint", "--strict", str(CHART), f"--set=image=kvorum:1,{VARIANTS[variant]}")
    assert done.returncode == 0, done.stdout
    for item in render(VARIANTS[variant]).values():
        if not item["apiVersion"].startswith(("cert-manager.io/", "monitoring.coreos.com/")):
            kubernetes_validate.validate(item, "1.31", strict=True)


@pytest.mark.parametrize("variant", VARIANTS)
def test_members_and_jobs_accept_their_arguments(variant):
    for name, pod in pods(render(VARIANTS[variant])):
        (container,) = pod["containers"]
        words = [word.replace("$(POD)", "db-0") for word in (*container.get("command", ()), *container.get("args", ()))]
        if name.startswith("Job/"):
            assert f"Job/db-{chart_jobs.parse_arguments(words[3:]).step.removeprefix('start-')}" == name
        elif name.startswith("PodTemplate/"):
            assert chart_jobs.parse_arguments([*words[3:], "--number=0"]).step == "restore"
        elif name.startswith("StatefulSet/"):
            (url,) = member_config(VARIANTS[variant]).initial_advertise_peer_urls
            assert str(url) == "https://db-0.db-peers.shop.svc:2380"
        volumes = {volume["name"] for volume in pod["volumes"]}
        assert {mount["name"] for mount in container["volumeMounts"]} - {"data"} == volumes - {"data"}


def test_values_schema_names_exactly_the_values():
    def check(values, schema):
        assert set(values) == set(schema["properties"]) - {"global"}
        for name, value in values.items():
            if "properties" in schema["properties"][name]:
                check(value, schema["properties"][name])

    check(yaml.safe_load((CHART / "values.yaml").read_text()), json.loads((CHART / "values.schema.json").read_text()))


@pytest.mark.parametrize(
    ("values", "error"),
    [
        ("image=", "image"),
        ("replicas=0", "replicas"),
        ("service.type=Public", "type"),
        ("extraVolumes[0].name=admin", "already has the name"),
        ("bootstrap.from=snapshot,args={--wal-dir=/wal}", "its own data directory"),
        ("auth.enabled=true,args={--enable-auth}", "remove that flag"),
        ("affinity.nodeAffinity.required.terms=a,pod.affinity.nodeAffinity.required.terms=b", "keep one of them"),
        ("replica=3", "replica"),
        ("tls.secrets.peer=own", "requires tls.source"),
        ("backup.url=/backup/db", "requires backup.claim"),
        ("bootstrap.from=backup", "requires backup.url"),
        ("bootstrap.from=survivor,bootstrap.survivor=3", "less than replicas"),
    ],
)
def test_invalid_values_are_rejected(values, error):
    done = helm("template", "db", str(CHART), "--set=image=kvorum:1", f"--set={values}")
    assert done.returncode == 1 and error in done.stderr.partition("Error")[2]


def test_only_an_install_creates_or_restores_a_cluster():
    steps = {"Job/db-init", "Job/db-restore"}
    for variant, step in (("default", "Job/db-init"), ("backup", "Job/db-restore")):
        assert steps & set(render(VARIANTS[variant])) == {step}
        assert not steps & set(render(VARIANTS[variant], "--is-upgrade"))


def test_job_changes_its_name_exactly_when_the_values_change():
    def names(*arguments):
        return {item["metadata"]["name"] for item in render(*arguments).values() if item["kind"] == "Job"}

    assert render("replicas=3") == render("replicas=3", "--set=replicas=3")
    assert names("replicas=3").isdisjoint(names("image=kvorum:2") | names("auth.enabled=true"))


@pytest.mark.parametrize("variant", VARIANTS)
def test_early_hooks_wait_for_no_secret_or_claim(variant):
    objects = render(VARIANTS[variant])
    for name, pod in pods(objects):
        if is_early_job(objects[name]):
            assert all("projected" in volume or volume["secret"]["optional"] for volume in pod["volumes"]), name
            assert "envFrom" not in pod["containers"][0]


@pytest.mark.parametrize("variant", VARIANTS)
def test_manifests_have_no_claim_or_record_that_a_tool_could_prune_or_wait_for(variant):
    names = [name for name in render(VARIANTS[variant]) if name.startswith(("PersistentVolumeClaim", "ConfigMap"))]
    assert set(names) <= {"ConfigMap/db-members", "ConfigMap/db-apply"}


def test_members_enable_authentication_without_a_hook():
    assert member_config(VARIANTS["backup"]).enable_auth and not member_config("replicas=3").enable_auth
    assert member_config("auth.enabled=true,tls.source=certManager").enable_auth


@pytest.mark.parametrize("form", ["text", "mapping"])
def test_job_applies_the_cluster_file_of_the_values(form, tmp_path):
    text = "---\nquota: 8589934592\nkeyspaces:\n  shop: {common-name: [a]}\n  mail: {}\n"
    (tmp_path / "file").write_text(text)
    (tmp_path / "values").write_text(yaml.safe_dump({"apply": {"file": yaml.safe_load(text)}}))
    flag = f"--set-file=apply.file={tmp_path}/file" if form == "text" else f"--values={tmp_path}/values"
    objects = render("apply.args={--prune}", flag)
    declaration = read_declaration(objects["ConfigMap/db-apply"]["data"]["cluster.yaml"].encode())
    assert (declaration.cluster.values.quota_bytes, set(declaration.keyspaces)) == (8 << 30, {"shop", "mail"})
    (container,) = dict(pods(objects))["Job/db-apply"]["containers"]
    step = chart_jobs.parse_arguments([*container["command"][3:], *container["args"]])
    assert step.flag == ["--file=/apply/cluster.yaml", "--prune"]
    assert "Job/db-apply" not in render("replicas=3")


@pytest.mark.parametrize(
    ("values", "without_stored", "with_stored"),
    [
        ("replicas=3", 8 * 3600, 60),
        ("args={--auto-compaction-retention=8,--max-txn-ops=200}", 8 * 3600, 60),
        ("args={--auto-compaction-retention=8h}", 8 * 3600, 8 * 3600),
        ("args={--auto-compaction-retention=8,--auto-compaction-mode=periodic}", 8 * 3600, 8 * 3600),
        ("args={--max-txn-ops=200}", 0, 60),
    ],
)
def test_only_the_default_retention_yields_to_the_clusters(values, without_stored, with_stored):
    config = member_config(values)
    assert effective_retention(config, ClusterSettings()).retention_s == without_stored
    assert effective_retention(config, ClusterSettings(retention_seconds=60)).retention_s == with_stored


def test_certificate_hosts_add_to_the_names_of_the_service_and_the_pods():
    values = "args={--certificate-hosts=db.example.com,--certificate-hosts=10.0.0.9},bootstrap.from=none"
    names = {"db", "db.shop.svc", "db.example.com"}
    domain = "db-peers.shop.svc.cluster.local"
    assert set(member_config(values).join.certificate_hosts) > {*names, f"db-0.{domain}", "10.0.0.9"}
    assert "db.example.com" in str(render(values)["Job/db-secrets"])
    spec = render(f"{values},tls.source=certManager")["Certificate/db-member"]["spec"]
    assert set(spec["dnsNames"]) > {*names, f"*.{domain}"} and spec["ipAddresses"] == ["10.0.0.9"]


def test_pod_fields_merge_with_those_of_the_chart():
    fields = {
        "affinity": {"nodeAffinity": {"preferredDuringSchedulingIgnoredDuringExecution": [{"weight": 1}]}},
        "securityContext": {"runAsUser": 1000680000, "runAsNonRoot": False},
        "serviceAccountName": "bucket",
        "containers": [{"name": "sidecar"}],
        "volumes": [{"name": "own"}],
    }
    found = dict(pods(render(VARIANTS["backup"], f"--set-json=pod={json.dumps(fields)}")))
    for name, pod in found.items():
        assert pod["affinity"]["nodeAffinity"] == fields["affinity"]["nodeAffinity"]
        assert ("podAntiAffinity" in pod["affinity"]) == (name == "StatefulSet/db")
        assert pod["securityContext"].items() > fields["securityContext"].items()
        assert (pod["serviceAccountName"] == "bucket") != name.startswith("Job/")
        assert len(pod["containers"]) == (1 if "restartPolicy" in pod else 2)
    assert [volume["name"] for volume in found["StatefulSet/db"]["volumes"]] == ["admin", "cluster", "own"]


def test_members_get_the_terms_of_both_affinity_values():
    rule = "preferredDuringSchedulingIgnoredDuringExecution"
    found = dict(pods(render(f"affinity.nodeAffinity.{rule}[0].weight=1,pod.affinity.nodeAffinity.{rule}[0].weight=2")))
    assert found["StatefulSet/db"]["affinity"] == {"nodeAffinity": {rule: [{"weight": 1}, {"weight": 2}]}}


def test_custom_values_reach_every_object_and_pod():
    objects = render(VARIANTS["custom"])
    for item in (*objects.values(), *dict(templates(objects)).values()):
        assert (item["metadata"]["labels"]["team"], item["metadata"]["annotations"]["owner"]) == ("a", "b")
    for name, pod in templates(objects):
        (container,) = pod["spec"]["containers"]
        assert (pod["metadata"]["labels"]["tier"], pod["metadata"]["annotations"]["mesh"]) == ("c", "d")
        assert ("limits" in container["resources"]) == ("restartPolicy" in pod["spec"])
        if not is_early_job(objects[name]):
            assert container["env"][-1]["name"] == "TZ" and container["volumeMounts"][-1]["name"] == "ca"
            assert container["envFrom"][-1] == {"secretRef": {"name": "later"}}
    assert "--export=--encryption-key-file=/ca/keys" in str(objects["PodTemplate/db-restore"])
    service = objects["Service/db"]
    assert (service["spec"]["type"], service["metadata"]["annotations"]["internal"]) == ("LoadBalancer", "e")


def test_no_value_changes_the_immutable_fields_of_an_existing_release():
    spec = render(rf"{CUSTOM},podLabels.app\.kubernetes\.io/name=other")["StatefulSet/db"]["spec"]
    assert spec["selector"] == {"matchLabels": labels_of("member")}
    assert spec["template"]["metadata"]["labels"].items() > labels_of("member").items()
    (claim,) = spec["volumeClaimTemplates"]
    assert claim["metadata"] == {"name": "data"} and set(claim["spec"]) == {"accessModes", "resources"}


def test_chart_renders_without_the_defaults_that_reused_values_lack():
    added = (
        "enabled fullnameOverride commonLabels commonAnnotations podLabels podAnnotations extraEnv extraEnvFrom "
        "extraVolumes extraVolumeMounts service jobs proxy.service bootstrap.attempt apply"
    )
    reused = render(OPTIONS, "--is-upgrade", *(f"--set={name}=null" for name in added.split()))
    unhashed = [re.sub("[0-9a-f]{8,16}", "", str(objects)) for objects in (reused, render(OPTIONS, "--is-upgrade"))]
    assert unhashed[0] == unhashed[1]


def test_chart_works_as_a_subchart(tmp_path):
    shutil.copytree(CHART, tmp_path / "charts" / "kvorum")
    (tmp_path / "Chart.yaml").write_text("{apiVersion: v2, name: shop, version: 1.0.0}")
    values = ",".join(f"kvorum.{value}" for value in f"{OPTIONS},enabled=true,image=k,fullnameOverride=kv".split(","))
    objects = render(f"{values},global.region=a", chart=tmp_path)
    assert "StatefulSet/kv" in objects and not re.search(r"(?<![/\w])db\b", str(pods(objects)) + str(list(objects)))
    assert render("kvorum.enabled=false", chart=tmp_path) == {}


def test_scaling_authentication_or_a_cluster_file_restarts_no_member():
    installed = render("replicas=3")["StatefulSet/db"]["spec"]["template"]
    for values in ("replicas=1", "replicas=5", "auth.enabled=true", "apply.file.auto-compaction-retention=1h"):
        assert render(values, "--is-upgrade")["StatefulSet/db"]["spec"]["template"] == installed


def test_only_members_mount_the_cluster_secret():
    assert [name for name, pod in pods(render(VARIANTS["backup"])) if "db-cluster" in str(pod)] == ["StatefulSet/db"]


def test_prometheus_gets_the_projects_alerts_and_their_job_names():
    objects = render(VARIANTS["backup"])
    alerts = (OPS / "monitoring" / "alerts.yml").read_text()
    assert objects["PrometheusRule/db"]["spec"] == yaml.safe_load(alerts)
    for component in ("member", "proxy", "backup"):
        (endpoint,) = objects[f"PodMonitor/db-{component}"]["spec"]["podMetricsEndpoints"]
        assert f'job="{endpoint["relabelings"][0]["replacement"]}"' in alerts
