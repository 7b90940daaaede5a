"""The output of `helm template` on a real cluster, applied by kubectl or in the phases of a GitOps sync."""

import json

import pytest

from tests.kubernetes.release import IMAGE, MEMBERS, CommandFailed, eventually, namespace

pytestmark = [pytest.mark.live, pytest.mark.slow, pytest.mark.skipif(not IMAGE, reason="run by `make test-kubernetes`")]

OPTIONS = {"auth": {"enabled": True}, "snapshots": {"schedule": "0 0 29 2 *", "size": "1Gi"}}


def versions(release):
    """These differ if a Secret, a claim or the record was written, or a member's pod was replaced."""
    items = release.get("secrets,configmaps,pvc")["items"]
    pods = [pod["metadata"]["uid"] for pod in release.pods().values()]
    return {item["metadata"]["name"]: item["metadata"]["resourceVersion"] for item in items}, pods


@pytest.fixture(scope="module", params=["apply", "sync"])
def deployed(request):
    """A release, and the function that deploys it with changed values."""
    with namespace(lambda: request.session.testsfailed) as release:
        deploy = getattr(release, request.param)
        deploy(**OPTIONS)
        release.start_writer()
        yield release, deploy


def test_first_run_creates_a_cluster_and_a_repeat_changes_nothing(deployed):
    release, deploy = deployed
    ids = release.assert_healthy()
    endpoint = f"--endpoints=https://db-1.db-peers.{release.namespace}.svc.cluster.local:2379"
    assert "Authentication Status: true" in release.ctl("auth", "status", endpoint)
    release.kubectl("annotate", "secret/db-client", "copy-to=shop")
    before = versions(release)
    deploy()
    assert versions(release) == before and release.member_ids() == ids
    assert release.get("secret/db-client")["metadata"]["annotations"] == {"copy-to": "shop"}


def test_return_to_earlier_values_runs_their_jobs_again(deployed):
    release, deploy = deployed
    for replicas in (4, 3):
        deploy(replicas=replicas)
        release.assert_healthy()


def test_lost_volumes_yield_no_empty_cluster_and_are_restored_once(deployed):
    release, deploy = deployed
    saved = release.acknowledged()
    release.kubectl("create", "job", "--from=cronjob/db-snapshot", "now")
    release.kubectl("wait", "job/now", "--for=condition=Complete", "--timeout=5m")
    release.wipe("db-0", "db-1", "db-2")
    release.forgive_writes_since(saved)

    (init,) = (item for item in release.render() if item["metadata"]["name"].startswith("db-init"))
    release.kubectl("replace", "--force", "--filename=-", stdin=json.dumps(init))
    eventually(lambda: release.assert_done(init))
    release.assert_waiting("db-0", "kvorumctl cluster init")

    with pytest.raises(RuntimeError, match="data-db-3 holds data of the old cluster"):
        deploy(bootstrap={"from": "snapshot"})
    release.kubectl("delete", "pvc/data-db-3")
    deploy(bootstrap={"from": "snapshot", "attempt": 2})
    ids = release.assert_healthy()

    claims = {claim["metadata"]["uid"] for claim in release.get("pvc")["items"]}
    deploy(snapshots={"schedule": ""})
    assert release.assert_healthy() == ids
    release.kubectl("delete", "job/now", "--ignore-not-found")
    assert {
        c["metadata"]["uid"] for c in release.get("pvc")["items"] if "deletionTimestamp" not in c["metadata"]
    } == claims


def test_lost_quorum_is_recovered_from_a_survivor(deployed):
    release, deploy = deployed
    ids, survivor = release.member_ids(), release.leader()
    release.wipe(*sorted(set(ids) - {survivor}))
    release.kubectl("wait", f"pod/{survivor}", "--for=condition=Ready=False", "--timeout=5m")
    deploy(bootstrap={"from": "survivor", "survivor": int(survivor.removeprefix("db-"))})
    release.assert_healthy(replaced=ids.values())


def test_install_waits_for_no_snapshot_claim_and_every_new_cluster_has_authentication():
    with namespace() as release:
        release.values |= {"replicas": 1, **OPTIONS}
        release.install("--wait")
        release.start_writer()
        release.wipe("db-0")
        release.assert_waiting("db-0", "kvorumctl cluster init")
        release.ctl("cluster", "init", "--wait=2m", pod="db-0")  # no hook follows this
        as_client = ("--cert=/client/tls.crt", "--key=/client/tls.key", "--endpoints=https://db-0.db-peers:2379")
        with pytest.raises(CommandFailed, match="permission denied"):
            release.ctl(*as_client, "put", "app", "1")
        release.uninstall()
        release.kubectl("delete", "pvc", f"--selector={MEMBERS}")
        assert release.get("pvc/db-snapshots")
        release.install("--wait")
        release.wait_for_write()


def test_cluster_file_is_applied_by_each_run(deployed):
    release, deploy = deployed
    for watches in (5, 6):
        deploy(apply={"file": {"keyspaces": {"shop": {"watches": watches, "auto-compaction-retention": "8h"}}}})
        assert json.loads(release.ctl("keyspace", "status", "shop", "--write-out=json"))["watches"] == watches
