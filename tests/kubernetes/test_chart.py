"""The life of one release on a real cluster: `make test-kubernetes`. Each test leaves it three healthy members.

The cluster needs a default StorageClass. POWER_OFF and POWER_ON are commands that cut and restore a node's power. They
get its name as their last argument.
"""

import os
import shlex

import pytest

from tests.kubernetes.release import IMAGE, MEMBERS, CommandFailed, eventually, namespace, run

pytestmark = [pytest.mark.live, pytest.mark.slow, pytest.mark.skipif(not IMAGE, reason="run by `make test-kubernetes`")]

DAMAGE_STORE = """
import pathlib
for path in pathlib.Path("/var/lib/kvorum/data/member/db").glob("MANIFEST-*"):
    with path.open("r+b") as file:
        file.write(b"damage" * 8)
"""


@pytest.fixture(scope="module")
def release(request):
    with namespace(lambda: request.session.testsfailed) as release:
        release.install("--wait")
        release.start_writer()
        yield release


@pytest.fixture(scope="module")
def with_options(release):
    """The release with authentication, a proxy, an encrypted backup and snapshots."""
    claim = {"accessModes": ["ReadWriteOnce"], "resources": {"requests": {"storage": "1Gi"}}}
    release.create("PersistentVolumeClaim", "backup", spec=claim)
    release.create("Secret", "backup-keys", stringData={"keys": os.urandom(32).hex()})
    release.upgrade(
        auth={"enabled": True},
        proxy={"replicas": 1, "resources": release.values["resources"]},
        backup={"url": "/backup/db", "claim": "backup", "keySecret": "backup-keys"},
        snapshots={"schedule": "0 0 29 2 *", "size": "1Gi"},
    )
    return release


def assert_backup_is_current(release):
    """Returns the acknowledged writes that the backup has."""
    release.wait_for_write()
    acknowledged = release.acknowledged()
    revision = int(release.ctl("put", "marker", "", "--write-out=fields").split('"Revision" : ')[1].split()[0])
    export = ("backup", "export", "--from=/backup/db", "--encryption-key-file=/keys/keys", "/tmp/check.db")
    eventually(lambda: release.ctl(*export, f"--to-revision={revision}", pod="deployment/db-backup"))
    return acknowledged


def test_install_gives_three_members_that_pass_helm_test(release):
    release.assert_healthy()
    release.helm("test", "db")


def test_upgrade_restarts_the_members_and_keeps_the_secret(release):
    secret, ids = release.get("secret", "db-cluster")["data"], release.member_ids()
    release.upgrade("--wait", args=["--auto-compaction-retention=9"])
    assert release.assert_healthy() == ids
    assert release.get("secret", "db-cluster")["data"] == secret


def test_deleted_pods_return_as_the_same_members(release):
    ids = release.member_ids()
    release.kubectl("delete", "pods", f"--selector={MEMBERS}")
    assert release.assert_healthy() == ids


def test_authentication_leaves_the_proxy_the_backup_and_helm_test_working(with_options):
    release = with_options
    as_client = ("--cert=/client/tls.crt", "--key=/client/tls.key")
    with pytest.raises(CommandFailed, match="permission denied"):
        release.ctl(*as_client, "put", "app", "1")
    release.ctl("user", "add", "app:password")
    release.ctl("user", "grant-role", "app", "root")
    through_proxy = (*as_client, "--endpoints=https://db-proxy:2379", "put", "app", "1")
    eventually(lambda: release.ctl("--user=app:password", *through_proxy))
    with pytest.raises(CommandFailed, match="user name is empty"):
        release.ctl(*through_proxy)
    assert_backup_is_current(release)
    release.helm("test", "db")
    release.assert_healthy()


def test_leader_that_loses_its_volume_is_replaced(release):
    leader = release.leader()
    old_id = release.member_ids()[leader]
    release.wipe(leader)
    release.assert_healthy(replaced=[old_id])


def test_member_with_a_damaged_store_repairs_itself(release):
    old_id = release.member_ids()["db-1"]
    release.kubectl("exec", "db-1", "--", "python", "-c", DAMAGE_STORE)
    release.kubectl("delete", "pod", "db-1")
    release.assert_healthy(replaced=[old_id])
    assert f"discarded-{old_id:x}" in release.kubectl("exec", "db-1", "--", "ls", "/var/lib/kvorum/data")


def test_cluster_grows_and_shrinks_with_retained_volumes(release):
    for replicas in (5, 3, 1, 3, 5, 3):
        release.upgrade(replicas=replicas)
        assert len(eventually(release.member_ids)) == replicas
        release.assert_healthy()
        assert len(release.get("pvc", f"--selector={MEMBERS}")["items"]) == 5


def test_shrinking_fails_while_a_remaining_member_is_down(release):
    ids = release.member_ids()
    release.kubectl("set", "image", "pod/db-0", "kvorum=localhost/missing:0")

    def is_down():
        assert not release.pods()["db-0"]["status"]["containerStatuses"][0]["started"]

    eventually(is_down)
    with pytest.raises(CommandFailed, match="db-shrink"):
        release.upgrade(replicas=2, timeoutSeconds=15)
    assert "db-0 does not serve" in release.kubectl("logs", "job/db-shrink")
    release.kubectl("delete", "pod", "db-0")
    assert release.assert_healthy() == ids


@pytest.mark.skipif(
    not (os.environ.get("POWER_OFF") and os.environ.get("POWER_ON")), reason="needs POWER_OFF and POWER_ON"
)
def test_member_whose_node_loses_power_is_not_replaced(release):
    ids = release.member_ids()
    nodes = [pod["spec"]["nodeName"] for pod in release.pods().values()]
    spared = release.get("pod", "writer")["spec"]["nodeName"]
    candidates = [node for node in nodes if node != spared and nodes.count(node) == 1]
    assert candidates, "no member has a node to itself"
    leaders_node = release.pods()[release.leader()]["spec"]["nodeName"]
    node = leaders_node if leaders_node in candidates else candidates[0]
    run(*shlex.split(os.environ["POWER_OFF"]), node)
    try:
        release.kubectl("wait", f"node/{node}", "--for=condition=Ready=Unknown", "--timeout=5m")
        release.wait_for_write()
        assert eventually(release.member_ids) == ids
    finally:
        run(*shlex.split(os.environ["POWER_ON"]), node)
    assert release.assert_healthy() == ids


def test_lost_quorum_is_recovered_from_a_survivor(with_options):
    release = with_options
    ids, survivor = release.member_ids(), release.leader()  # only the leader is sure to have every write
    others = sorted(set(ids) - {survivor})
    release.wipe(*others)
    release.assert_waiting(others[0], "cannot join")
    release.uninstall()
    recovery = f"--set=bootstrap.from=survivor,bootstrap.survivor={survivor.removeprefix('db-')}"
    with pytest.raises(CommandFailed, match="may hold data of the old cluster"):
        release.install(recovery)
    release.kubectl("delete", "pvc", f"--selector={MEMBERS}", f"--field-selector=metadata.name!=data-{survivor}")
    release.install(recovery)
    release.assert_healthy(replaced=ids.values())
    assert_backup_is_current(release)


def test_cluster_is_restored_from_a_snapshot(with_options):
    release = with_options
    saved = release.acknowledged()
    release.kubectl("create", "job", "--from=cronjob/db-snapshot", "now")
    release.kubectl("wait", "job/now", "--for=condition=Complete", "--timeout=5m")
    release.ctl("put", "after-snapshot", "x")
    release.uninstall()
    release.kubectl("delete", "pvc", f"--selector={MEMBERS}")
    release.forgive_writes_since(saved)
    release.install("--set=bootstrap.from=snapshot")
    release.assert_healthy()
    assert release.ctl("get", "after-snapshot") == ""
    assert_backup_is_current(release)


def test_members_that_all_lose_their_volumes_wait_for_a_restore_from_the_backup(with_options):
    release = with_options
    saved = assert_backup_is_current(release)
    release.wipe("db-0", "db-1", "db-2")
    release.assert_waiting("db-0", "kvorumctl cluster init")
    release.uninstall()
    release.kubectl("delete", "pvc", f"--selector={MEMBERS}")
    release.forgive_writes_since(saved)
    release.install("--set=bootstrap.from=backup")
    release.assert_healthy()
    assert_backup_is_current(release)


def test_reinstall_keeps_the_members_and_their_data(release):
    ids = release.member_ids()
    release.uninstall()
    release.install()
    assert release.assert_healthy() == ids


def test_single_member_that_is_installed_with_authentication_grows():
    with namespace() as release:
        release.values |= {"replicas": 1, "auth": {"enabled": True}}
        release.install()
        release.start_writer()
        assert "Authentication Status: true" in release.ctl("auth", "status")
        release.upgrade("--wait", replicas=3)
        old_id = release.assert_healthy()["db-0"]
        release.wipe("db-0")  # its first --join list named only itself
        release.assert_healthy(replaced=[old_id])


def test_neither_upgrade_nor_rollback_creates_a_cluster():
    with namespace() as release:
        release.values |= {"replicas": 1, "timeoutSeconds": 40}
        release.install()
        release.wipe("db-0")
        with pytest.raises(CommandFailed, match="db-settle"):
            release.upgrade(timeoutSeconds=10)
        with pytest.raises(CommandFailed, match="db-settle"):
            release.helm("rollback", "db", "1")
        assert "only the first install" in release.kubectl("logs", "job/db-init")
        release.assert_waiting("db-0", "kvorumctl cluster init")
