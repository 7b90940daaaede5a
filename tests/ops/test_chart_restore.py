"""The Job that coordinates a restore, against a fake Kubernetes and on virtual time."""

from types import SimpleNamespace

import pytest

from ops.kubernetes import chart_api, chart_restore
from ops.kubernetes.chart_api import VALUES_LABEL, Failed, Release
from ops.kubernetes.chart_restore import Restore
from ops.kubernetes.chart_state import CLAIMS, Record
from tests.ops.fake_kubernetes import FakeApi, labels_of

RELEASE = Release("db", "db-peers.shop.svc", 3, "new")


@pytest.fixture(autouse=True)
def virtual_time(monkeypatch):
    sleeps = []
    for module in (chart_api, chart_restore):
        monkeypatch.setattr(module, "time", SimpleNamespace(monotonic=lambda: sum(sleeps), sleep=sleeps.append))


class Cluster(FakeApi):
    """The numbers are those of members. `remote` volumes cannot be mounted together with the source."""

    def __init__(self, volumes=(0, 1, 2), data=(), remote=(), ready=0, values="new"):
        super().__init__()
        self.data, self.remote, self.restored = set(data), remote, []
        labels = {"labels": {VALUES_LABEL: values}}
        self.add("statefulsets", "db", labels, spec={"replicas": 3}, status={"readyReplicas": ready})
        mounts = [{"name": name, "persistentVolumeClaim": {"claimName": name}} for name in ("data", "source")]
        template = {"metadata": {"resourceVersion": "1"}, "spec": {"containers": [{"args": []}], "volumes": mounts}}
        self.add("podtemplates", "db-restore", template=template)
        for number in volumes:
            self.add(CLAIMS, f"data-db-{number}", spec={"volumeName": "volume"})

    @property
    def replicas(self):
        return self.get("statefulsets", "db")["spec"]["replicas"]

    def create(self, kind, item):
        super().create(kind, item | {"status": self._run(item["spec"])} if kind == "pods" else item)

    def _run(self, pod):
        claim, source = (volume.get("persistentVolumeClaim", {}).get("claimName") for volume in pod["volumes"])
        number, args = int(claim.removeprefix("data-db-")), pod["containers"][0]["args"]
        assert self.replicas == 0 and self.get(CLAIMS, claim) and f"--number={number}" in args
        if source and number in self.remote:
            return {"phase": "Pending", "conditions": [{"reason": "Unschedulable", "message": "another zone"}]}
        if "--check-empty" in args:
            return {"phase": "Failed" if number in self.data else "Succeeded"}
        self.restored.append(number)
        self.data.add(number)
        return {"phase": "Succeeded"}

    def log(self, _pod):
        return "old data"

    def restore(self, request="first", survivor=None):
        Restore(RELEASE, self, 100, {"labels": {}, "spec": {}}, {}, survivor).run_once(request)


def test_each_restore_runs_once_even_if_the_volumes_are_lost_again():
    cluster = Cluster(volumes=())
    for request, count in (("first", 1), ("first", 1), ("second", 2), ("first", 2)):
        cluster.restore(request)
        cluster.data.clear()
        assert (len(cluster.restored), cluster.replicas) == (count, 3)


@pytest.mark.parametrize(
    ("state", "survivor", "target"),
    [({}, None, 0), ({"remote": (0, 1)}, None, 2), ({"volumes": (0, 2)}, None, 1), ({"data": [1]}, 1, 1)],
)
def test_restore_fills_one_volume_that_can_be_mounted_beside_its_source(state, survivor, target):
    cluster = Cluster(**state)
    cluster.restore(survivor=survivor)
    assert cluster.restored == [target] and not cluster.find("pods")


@pytest.mark.parametrize("values", ["old", "new"])
@pytest.mark.parametrize(
    ("state", "survivor", "error"),
    [
        ({"ready": 1}, None, "is serving"),
        ({"data": [2]}, None, "old data"),
        ({"volumes": [4], "data": [4]}, None, "old data"),
        ({"data": [0, 1]}, 1, "old data"),
        ({"volumes": [0]}, 1, "has no volume"),
        ({"remote": (0, 1, 2)}, None, "another zone"),
    ],
)
def test_failed_restore_starts_the_members_again_and_permits_no_empty_cluster(state, survivor, error, values):
    cluster = Cluster(**state, values=values)
    with pytest.raises(Failed, match=error):
        cluster.restore(survivor=survivor)
    assert (cluster.restored, cluster.replicas, cluster.find("pods")) == ([], 3, [])
    assert Record(RELEASE, cluster).exists() and not Record(RELEASE, cluster).has("restore-first")


def test_member_that_does_not_stop_prevents_the_restore():
    cluster = Cluster()
    cluster.add("pods", "db-1", {"labels": labels_of("member")})
    with pytest.raises(Failed, match="db-1 has not stopped"):
        cluster.restore()


def test_restored_data_is_not_served_with_the_previous_values():
    cluster = Cluster(values="old")
    cluster.restore()
    assert (cluster.restored, cluster.replicas) == ([0], 0)
