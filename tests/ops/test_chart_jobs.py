"""The steps of the chart's Jobs, against fakes. tests/kubernetes runs them on a real cluster."""

import base64
import json
from copy import deepcopy
from pathlib import Path
from types import SimpleNamespace

import pytest
from cryptography import x509

from kvorum import EtcdError, errors
from kvorum.base.net.certificates import marks_of
from kvorum.base.net.cluster_secret import ClusterSecret
from kvorum.client.values import Member
from kvorum.node.identity import MemberIdentity, read_identity, write_identity
from ops.kubernetes import chart_jobs
from ops.kubernetes.chart_api import NEVER_PRUNE, new_metadata, with_common_metadata
from ops.kubernetes.chart_jobs import Failed, Release
from ops.kubernetes.chart_state import CLAIMS, CLUSTER, Record, protect_snapshot_claim
from tests.ops.fake_kubernetes import FakeApi, labels_of

DOMAIN = "db-peers.shop.svc"
NOW_S = 1_800_000_000.0


def release(replicas=3):
    return Release("db", DOMAIN, replicas, "new")


def arguments(*step):
    return chart_jobs.parse_arguments(["--name=db", f"--domain={DOMAIN}", "--replicas=3", "--timeout=5", *step])


def certificate_in(api, name, key="tls.crt"):
    return x509.load_pem_x509_certificate(base64.b64decode(api.get("secrets", name)["data"][key]))


def test_secret_is_created_once_and_signs_the_certificates_of_every_upgrade():
    api = FakeApi()
    chart_jobs.write_secrets(release(), api, ["db-proxy"], NOW_S)
    secret, ca = api.get("secrets", "db-cluster"), certificate_in(api, "db-admin", "ca.crt")
    chart_jobs.write_secrets(release(), api, ["db-proxy"], NOW_S)
    assert api.get("secrets", "db-cluster") == secret
    for role, names in (("admin", ["root"]), ("client", ["client"]), ("proxy", [])):
        certificate = certificate_in(api, f"db-{role}")
        certificate.verify_directly_issued_by(ca)
        assert [name.value for name in certificate.subject.get_attributes_for_oid(x509.OID_COMMON_NAME)] == names


def test_proxies_certificate_is_marked_only_while_the_value_is_set():
    api = FakeApi()
    for is_set in (False, True, False):
        chart_jobs.write_secrets(release(), api, ["db-proxy"], NOW_S, proxy_credentials=is_set)
        assert marks_of(certificate_in(api, "db-proxy")) == ("db-proxy" if is_set else "", None)
        assert marks_of(certificate_in(api, "db-admin")) == ("", None)
        if is_set:
            tenant_ca, before = certificate_in(api, "db-proxy", "tenant-ca.crt"), deepcopy(api.objects)
            assert tenant_ca.subject != certificate_in(api, "db-proxy", "ca.crt").subject
            chart_jobs.write_secrets(release(), api, ["db-proxy"], NOW_S, proxy_credentials=True)
            assert api.objects == before


@pytest.mark.parametrize(
    ("existing", "error"),
    [
        (("secrets", "db-admin"), "is missing"),
        (("configmaps", "db-bootstrap"), "is missing"),
        (("controllerrevisions", "db-1"), "is missing"),
        (("secrets", "db-cluster"), "it is empty"),
    ],
)
def test_missing_or_unusable_secret_of_a_cluster_is_not_replaced(existing, error):
    api = FakeApi()
    api.add("statefulsets", "db")
    api.add(*existing, {"labels": labels_of("member")}, data={CLUSTER: ""})
    before = deepcopy(api.objects)
    with pytest.raises(Failed, match=error):
        chart_jobs.write_secrets(release(), api, ["db-proxy"], NOW_S)
    assert api.objects == before


def test_secrets_are_created_beside_a_new_stateful_set_and_rewritten_only_when_outdated():
    def written(*hosts):
        before = deepcopy(api.objects)
        chart_jobs.write_secrets(release(), api, hosts, NOW_S)
        return {key[1].removeprefix("db-") for key, item in api.objects.items() if item != before.get(key)}

    api = FakeApi()
    api.add("statefulsets", "db")
    assert written("a") == {"cluster", "admin", "client", "proxy"}
    api.patch("secrets", "db-client", {"metadata": {"annotations": {"copy-to": "shop"}}})
    assert written("a") == set()
    assert written("b") == {"proxy"}
    api.patch("secrets", "db-admin", {"data": {"tls.key": ""}})
    assert written("b") == {"admin"}
    secret = ClusterSecret.parse(base64.b64decode(api.get("secrets", "db-cluster")["data"]["cluster.pem"]))
    for _stage in range(3):
        secret = secret.rotated(NOW_S)
        api.patch("secrets", "db-cluster", {"data": {"cluster.pem": base64.b64encode(secret.encode().encode())}})
        assert written("b") == {"admin", "client", "proxy"}
    assert api.get("secrets", "db-client")["metadata"]["annotations"] == {"copy-to": "shop"}


def take_permission(api, *states):
    def status(url):
        state = next(state for number, state in enumerate(states) if url == release().url(number, 2379))
        if state != "serves":
            raise EtcdError(errors.MEMBER_WAITING if state == "waits" else state, errors.Code.UNAVAILABLE)

    return chart_jobs.take_permission(release(), Record(release(), api), SimpleNamespace(status=status))


def test_permission_to_create_a_cluster_lasts_until_all_members_wait_and_is_then_used_up():
    api = FakeApi()
    api.add("controllerrevisions", "db-1", {"labels": labels_of("member") | {"kvorum/bootstrap": "recorded"}})
    with pytest.raises(Failed, match="db-1 does not respond"):
        take_permission(api, "waits", "down", "waits")
    assert [take_permission(api, "waits", "waits", "waits") for _ in range(2)] == [True, False]


def test_running_cluster_uses_up_the_permission():
    api = FakeApi()
    assert not take_permission(api, "down", "serves", "serves")
    assert not take_permission(api, "waits", "waits", "waits")


def test_release_from_before_the_record_has_no_permission():
    api = FakeApi()
    api.add("controllerrevisions", "db-1", {"labels": labels_of("member")})
    assert not take_permission(api, "waits", "waits", "waits")


def test_only_the_releases_jobs_of_earlier_values_are_deleted():
    api = FakeApi()
    for time, (values, instance) in enumerate([("foreign", "other"), ("old", "db"), ("new", "db"), ("newer", "db")]):
        labels = labels_of("settle", instance) | {"kvorum/values": values}
        api.add("jobs", values, {"labels": labels, "creationTimestamp": str(time)})
    api.add("jobs", "snapshot", {"labels": labels_of("snapshot"), "creationTimestamp": "0"})
    chart_jobs.delete_outdated_jobs(release(), api)
    assert [name for _, name in api.objects] == ["foreign", "new", "newer", "snapshot"]


def test_snapshot_claim_that_a_tool_has_applied_is_protected_from_pruning():
    api, applied = FakeApi(), "kubectl.kubernetes.io/last-applied-configuration"
    api.add(CLAIMS, "db-snapshots", {"labels": labels_of("snapshot"), "annotations": {applied: "{}"}})
    protect_snapshot_claim(release(), api)
    annotations = api.get(CLAIMS, "db-snapshots")["metadata"]["annotations"]
    assert applied not in annotations and "Prune=false" in annotations["argocd.argoproj.io/sync-options"]


@pytest.mark.parametrize("file", ["identity", "wal/0.wal", "db/CURRENT"])
def test_any_part_of_a_members_data_makes_its_volume_not_empty(tmp_path, file):
    path = tmp_path / "member" / file
    path.parent.mkdir(parents=True)
    (tmp_path / "member" / "candidate").touch()
    chart_jobs.check_empty("data-db-0", tmp_path)
    path.touch()
    with pytest.raises(Failed, match="data-db-0 holds data"):
        chart_jobs.check_empty("data-db-0", tmp_path)


class FakeCluster:
    """A client and kvorumctl. The member of pod N has the ID N + 1."""

    def __init__(self, size, leader=0, down=(), learners=()):
        self.numbers, self.leader, self.down, self.learners = list(range(size)), leader, down, learners
        self.steps = []

    def members(self):
        own = [Member(n + 1, f"db-{n}", (release().url(n, 2380),), (), n in self.learners) for n in self.numbers]
        return [*own, Member(99, "db-7", ("https://db-7.elsewhere:2380",), (), True)]

    def status(self, url):
        number = next(number for number in range(9) if release().url(number, 2379) == url)
        if number in self.down:
            raise EtcdError(*errors.NO_LEADER)
        return SimpleNamespace(member_id=number + 1, leader=self.leader + 1)

    def run(self, _tool, *words):
        if words[0] == "move-leader":
            self.leader = int(words[1], 16) - 1
            self.steps.append(f"{self.leader} leads")
        else:
            assert words[:2] == ("member", "remove") and "--may-rejoin" in words
            self.numbers.remove(number := int(words[2], 16) - 1)
            self.steps.append(number)


@pytest.mark.parametrize(
    ("cluster", "replicas", "steps"),
    [
        (FakeCluster(3), 3, []),
        (FakeCluster(5), 3, [4, 3]),
        (FakeCluster(3, leader=1), 1, ["0 leads", 2, 1]),
        (FakeCluster(3, down=[1]), 1, [1, 2]),
    ],
)
def test_shrinking_removes_only_the_members_of_surplus_pods(cluster, replicas, steps):
    chart_jobs.remove_surplus(release(replicas), cluster, cluster.run)
    assert cluster.steps == steps


@pytest.mark.parametrize("cluster", [FakeCluster(5, down=[1]), FakeCluster(5, learners=[1])])
def test_shrinking_removes_nothing_unless_the_remaining_members_are_healthy_voters(cluster):
    with pytest.raises(Failed, match="db-1"):
        chart_jobs.remove_surplus(release(), cluster, cluster.run)
    assert cluster.steps == []


@pytest.mark.parametrize(("current", "expected"), [(2, False), (3, False), (4, True)])
def test_only_a_scale_down_needs_the_cluster_before_the_upgrade(current, expected):
    api = FakeApi()
    api.objects["statefulsets", "db"] = {"spec": {"replicas": current}}
    assert chart_jobs.is_shrinking(release(), api) is expected


@pytest.mark.parametrize(("permitted", "count"), [("yes", 1), ("", 0)])
def test_init_runs_only_with_the_permission_of_the_first_install(monkeypatch, permitted, count):
    monkeypatch.setenv("INIT_PERMITTED", permitted)
    calls = []
    chart_jobs.run_step(arguments("init"), lambda *words: calls.append(words))
    assert calls == [("kvorumctl", "cluster", "init", "--wait=5s")] * count


def make_data(path, cluster_id):
    (path / "member").mkdir(parents=True)
    write_identity(str(path), MemberIdentity(1, cluster_id, True, ()))


def restore(volume, source, *, fails=False):
    """Returns the path that kvorumutl was given. The restored cluster has the ID 2."""
    sources = []

    def run(_tool, *words):
        sources.append(Path(words[2]))
        make_data(Path(words[3].removeprefix("--data-dir=")), 2)
        if fails:
            raise Failed("the disk is full")

    chart_jobs.run_step(
        arguments("restore", "--number=0", f"--data-dir={volume}/data", "--bump-revision=1", source), run
    )
    return sources[0]


def clusters_in(volume):
    return {path.name.partition("-")[0]: read_identity(str(path)).cluster_id for path in volume.iterdir()}


def test_survivor_keeps_its_old_data_through_a_failed_and_a_repeated_restore(tmp_path):
    make_data(tmp_path / "data", 1)
    with pytest.raises(Failed, match="full"):
        restore(tmp_path, "--survivor", fails=True)
    assert restore(tmp_path, "--survivor") == tmp_path / "data"
    assert clusters_in(tmp_path) == {"before": 1, "data": 2}


def test_restore_rejects_a_survivor_without_data_and_a_snapshot_over_data(tmp_path):
    with pytest.raises(Failed, match="has no data"):
        restore(tmp_path, "--survivor")
    make_data(tmp_path / "data", 1)
    with pytest.raises(Failed, match="never replaces"):
        restore(tmp_path, "--snapshot=/snapshots")
    assert clusters_in(tmp_path) == {"data": 1}


def test_restore_takes_the_newest_complete_snapshot(tmp_path):
    with pytest.raises(Failed, match="neither a file"):
        restore(tmp_path, f"--snapshot={tmp_path}")
    for name in ("snapshot-20260102T000000Z.db", "snapshot-20260101T000000Z.db", ".part.db"):
        (tmp_path / name).touch()
    assert restore(tmp_path, f"--snapshot={tmp_path}").name == "snapshot-20260102T000000Z.db"


def test_common_metadata_cannot_expose_an_object_to_pruning_or_hide_it_from_selectors(monkeypatch):
    common = {"labels": {"component": "other", "team": "a"}, "annotations": dict.fromkeys(NEVER_PRUNE, "other")}
    monkeypatch.setenv("CHART_METADATA", json.dumps(common))
    claim = new_metadata("data-db-0", {"component": "member"})
    assert claim["labels"] == {"component": "member", "team": "a"}
    assert claim["annotations"] == with_common_metadata({"name": "db-cluster"})["annotations"] == NEVER_PRUNE


@pytest.mark.parametrize("flags", [[], ["--allow-incomplete"]])
def test_restore_of_an_incomplete_backup_needs_a_value_and_sets_no_bump(tmp_path, flags):
    def run(tool, *words):
        if tool == "kvorumctl":
            return '{"omissions": ["keyspace shop is missing"]}'
        assert not any(word.startswith("--bump-revision") for word in words)
        make_data(Path(words[3].removeprefix("--data-dir=")), 2)
        return ""

    step = arguments("restore", "--number=0", f"--data-dir={tmp_path}/data", "--export=--from=s3://b/p", *flags)
    if not flags:
        with pytest.raises(Failed, match=r"shop is missing.*bootstrap\.allowIncomplete"):
            chart_jobs.run_step(step, run)
        assert not (tmp_path / "data").exists()
        return
    chart_jobs.run_step(step, run)
    assert clusters_in(tmp_path) == {"data": 2}
