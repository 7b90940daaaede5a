"""A member does not start beside a running member of a release before 0.31.0, and leaves its data unchanged."""

from contextlib import closing
from urllib.request import urlopen

import pytest

from loadtest.harness.cluster import Cluster
from loadtest.harness.launcher import Kind
from tests.node.join.machines import machines
from tests.servers import COMMON_FLAGS, FAST_ELECTIONS
from tests.upgrade.harness import restart_together
from tests.upgrade.releases import WITH_AUTH, WITH_IDENTITIES, WITH_JOIN, export_source_tree, use_source_tree
from tests.waiting import DEADLINE_S

pytestmark = [pytest.mark.live, pytest.mark.full, pytest.mark.always]


def stored_files(member):
    files = (path for part in ("db", "wal") for path in (member.data_dir / "member" / part).rglob("*"))
    return {path: (path.stat().st_size, path.stat().st_mtime_ns) for path in files}


def assert_rejected(member, release):
    member.launch()
    assert member.wait_exited()
    assert f"runs release {release}, but rolling upgrades begin at 0.31.0" in member.log_path.read_text()


@pytest.mark.rotating
@pytest.mark.parametrize(("commit", "release"), [(WITH_AUTH, "0.1.0"), (WITH_IDENTITIES, "0.25.0")])
def test_rolling_upgrade_is_rejected_and_a_joint_restart_succeeds(tmp_path, commit, release):
    tree = export_source_tree(commit, tmp_path)
    with closing(Cluster(Kind.KVORUM, tmp_path, 3, COMMON_FLAGS | FAST_ELECTIONS)) as cluster:
        for member in cluster.members:
            use_source_tree(member, tree)
        cluster.start()
        first = cluster.members[0]
        with first.client() as db:
            db.add_user("ann", "secret")
            db.put("k", "v")
        first.stop()
        before = stored_files(first)
        use_source_tree(first, None)
        assert_rejected(first, release)
        assert stored_files(first) == before

        use_source_tree(first, tree)
        first.start()
        restart_together(cluster.members)
        for member in cluster.members:
            with member.client() as db:
                assert db.get("k").text == "v"
        with urlopen(f"http://{first.peer_address}/members", timeout=DEADLINE_S) as response:
            assert "auth" in response.headers["X-Kvorum-Requires"].split()


@pytest.mark.rotating
def test_new_member_does_not_bootstrap_with_old_ones(tmp_path):
    tree = export_source_tree(WITH_IDENTITIES, tmp_path)
    with closing(Cluster(Kind.KVORUM, tmp_path, 3, COMMON_FLAGS | FAST_ELECTIONS)) as cluster:
        *old_members, new = cluster.members
        for member in old_members:
            use_source_tree(member, tree)
            member.launch()
        old_members[0].wait_ready(DEADLINE_S)
        assert_rejected(new, "0.25.0")
        assert stored_files(new) == {}


@pytest.mark.rotating
def test_new_member_is_rejected_before_an_old_cluster_adds_it(tmp_path):
    tree = export_source_tree(WITH_JOIN, tmp_path)
    with machines(tmp_path, 1) as cluster:
        use_source_tree(cluster.members[0], tree)
        cluster.create()
        assert_rejected(cluster.new_machine(), "0.16.2")
        assert len(cluster.ctl("member list").splitlines()) == 1
