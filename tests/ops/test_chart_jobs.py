"""The steps of the chart's Jobs, against fakes. tests/kubernetes runs them on a real cluster."""

import base64
from pathlib import Path
from types import SimpleNamespace

import pytest
from cryptography import x509

from kvorum import EtcdError, errors
from kvorum.client.values import Member
from kvorum.node.identity import MemberIdentity, read_identity, write_identity
from ops.kubernetes import chart_jobs
from ops.kubernetes.chart_jobs import Failed, Release

DOMAIN = "db-peers.shop.svc"
NOW_S = 1_800_000_000.0


def release(replicas=3):
    return Release("db", DOMAIN, replicas)


def arguments(*step):
    return chart_jobs.parse_arguments(["--name=db", f"--domain={DOMAIN}", "--replicas=3", "--timeout=5", *step])


class FakeApi:
    def __init__(self):
        self.objects = {}

    def get(self, kind, name):
        return self.objects.get((kind, name))

    def write_secret(self, name, files, *, replace):
        assert replace or self.get("secrets", name) is None
        self.objects["secrets", name] = {"data": {key: base64.b64encode(text.encode()) for key, text in files.items()}}

    def certificate(self, name, key="tls.crt"):
        return x509.load_pem_x509_certificate(base64.b64decode(self.get("secrets", name)["data"][key]))


def test_secret_is_created_once_and_signs_the_certificates_of_every_upgrade():
    api = FakeApi()
    chart_jobs.write_secrets(release(), api, ["db-proxy"], NOW_S)
    secret, ca = api.get("secrets", "db-cluster"), api.certificate("db-admin", "ca.crt")
    chart_jobs.write_secrets(release(), api, ["db-proxy"], NOW_S)
    assert api.get("secrets", "db-cluster") == secret
    for role, names in (("admin", ["root"]), ("client", ["client"]), ("proxy", [])):
        certificate = api.certificate(f"db-{role}")
        certificate.verify_directly_issued_by(ca)
        assert [name.value for name in certificate.subject.get_attributes_for_oid(x509.OID_COMMON_NAME)] == names


@pytest.mark.parametrize(
    ("existing", "error"), [(("statefulsets", "db"), "is missing"), (("secrets", "db-cluster"), "it is empty")]
)
def test_missing_or_unusable_secret_of_a_cluster_is_not_replaced(existing, error):
    api = FakeApi()
    api.objects[existing] = {}
    with pytest.raises(Failed, match=error):
        chart_jobs.write_secrets(release(), api, ["db-proxy"], NOW_S)
    assert api.objects == {existing: {}}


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
