"""The Helm chart's output, against Kubernetes' schemas and the commands that it runs. KVORUM_HELM may name helm."""

import json
import os
import shutil
import subprocess
from functools import cache
from pathlib import Path

import pytest
import yaml

from kvorum.node.flags import Start, parse
from ops.kubernetes import chart_jobs
from tests.waiting import DEADLINE_S

kubernetes_validate = pytest.importorskip("kubernetes_validate")

HELM = os.environ.get("KVORUM_HELM") or shutil.which("helm")
pytestmark = [
    pytest.mark.live,
    pytest.mark.skipif(HELM is None, reason="needs helm on PATH or in KVORUM_HELM (conda-forge: kubernetes-helm)"),
]

OPS = Path(__file__).parents[2] / "ops"
CHART = OPS / "helm" / "kvorum"
OPTIONS = (
    "auth.enabled=true,proxy.replicas=2,snapshots.schedule=@hourly,prometheus.scrape=true,prometheus.alerts=true,"
    "backup.url=/backup/db,backup.claim=backup,backup.keySecret=keys,backup.envSecret=aws,"
    "storage.className=fast,pod.imagePullSecrets[0].name=registry"
)
VARIANTS = {
    "default": "replicas=3",
    "backup": f"{OPTIONS},bootstrap.from=backup,bootstrap.time=14:02",
    "snapshot": "bootstrap.from=snapshot,tls.source=certManager",
    "survivor": "bootstrap.from=survivor,bootstrap.survivor=4,replicas=5,tls.source=existing,tls.secrets.peer=own",
}


def helm(*arguments):
    return subprocess.run([HELM, *arguments], capture_output=True, text=True, timeout=DEADLINE_S, check=False)


@cache
def render(values, *flags):
    """Objects by `KIND/NAME`."""
    done = helm("template", "db", str(CHART), "--namespace=shop", f"--set=image=kvorum:1,{values}", *flags)
    assert done.returncode == 0, done.stderr
    return {f"{item['kind']}/{item['metadata']['name']}": item for item in yaml.safe_load_all(done.stdout) if item}


def pods(objects):
    for name, item in objects.items():
        spec = item.get("spec", {})
        if template := spec.get("jobTemplate", {}).get("spec", spec).get("template"):
            yield name, template["spec"]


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
            assert f"Job/db-{chart_jobs.parse_arguments(words[3:]).step}" == name
        elif name.startswith("StatefulSet/"):
            started = parse(["kvorum", *words], {}, read_file=lambda name: Path(name).read_bytes())
            assert isinstance(started, Start), started
            assert str(started.config.initial_advertise_peer_urls[0]) == "https://db-0.db-peers.shop.svc:2380"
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


def test_scaling_restarts_no_member():
    installed = render("replicas=3")["StatefulSet/db"]["spec"]["template"]
    for replicas in (1, 5):
        assert render(f"replicas={replicas}", "--is-upgrade")["StatefulSet/db"]["spec"]["template"] == installed


def test_only_members_mount_the_cluster_secret():
    assert [name for name, pod in pods(render(VARIANTS["backup"])) if "db-cluster" in str(pod)] == ["StatefulSet/db"]


def test_prometheus_gets_the_projects_alerts_and_their_job_names():
    objects = render(VARIANTS["backup"])
    alerts = (OPS / "monitoring" / "alerts.yml").read_text()
    assert objects["PrometheusRule/db"]["spec"] == yaml.safe_load(alerts)
    for component in ("member", "proxy", "backup"):
        (endpoint,) = objects[f"PodMonitor/db-{component}"]["spec"]["podMetricsEndpoints"]
        assert f'job="{endpoint["relabelings"][0]["replacement"]}"' in alerts
