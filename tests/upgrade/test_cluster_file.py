"""`cluster apply` and the tombstones of moves, with a member of an earlier release."""

from contextlib import closing

import pytest

from loadtest.harness.cluster import Cluster
from loadtest.harness.launcher import Kind, Server
from tests.auth import enable_auth
from tests.kvorum.ctl.in_process import ctl
from tests.kvorum.utl.commands import save
from tests.ops.restoring import restored
from tests.servers import COMMON_FLAGS, start_kvorum
from tests.upgrade.releases import OLDEST_ROLLING, export_source_tree, use_source_tree
from tests.waiting import DEADLINE_S

pytestmark = [pytest.mark.live, pytest.mark.full, pytest.mark.always]


@pytest.mark.rotating
def test_tombstones_need_no_upgrade_allow_a_rollback_and_survive_a_restore(tmp_path):
    file, old = tmp_path / "cluster.yaml", export_source_tree(OLDEST_ROLLING, tmp_path)
    file.write_text("users: {alice: }\nkeyspaces: {a: , b: , c: {watches: 5}}")

    def run(server, line):
        result = ctl(server, line)
        assert result.status == 0, result.errors
        return result.out

    def skipped(server):
        lines = run(server, f"cluster apply -f {file} --check").splitlines()
        return [line.split()[2].rstrip(":") for line in lines if "has moved" in line]

    with closing(Server(Kind.KVORUM, tmp_path, COMMON_FLAGS)) as server, start_kvorum() as other:
        use_source_tree(server, old)
        server.start()
        run(server, f"cluster apply -f {file}")
        for name, next_tree in (("a", None), ("b", old)):
            run(server, f"keyspace move {name} --to={other.address} --freeze-timeout=30s")
            snapshot = save(server.address, tmp_path / f"{name}.db")
            server.stop()
            use_source_tree(server, next_tree)
            server.start()
        assert skipped(server) == ["a", "b"] and run(server, "keyspace list").startswith("c, active")
        update = ctl(server, "keyspace update a --watches=9")
        assert update.status == 1 and 'keyspace "a" does not exist' in update.errors

        with restored(snapshot, tmp_path / "restored") as (copy, _):
            run(copy, "replica promote --restored --force --yes")
            assert skipped(copy) == ["a", "b"]

        file.write_text("quota: 8GiB\nkeyspaces: {d: }")
        assert "release 0.33.0" in ctl(server, f"cluster apply -f {file}").errors
        assert len(run(server, "keyspace list").splitlines()) == 1


@pytest.mark.rotating
def test_user_that_replaces_a_pattern_gets_its_roles_afterwards_during_an_upgrade(tmp_path):
    file = tmp_path / "cluster.yaml"
    with closing(Cluster(Kind.KVORUM, tmp_path, 2, COMMON_FLAGS)) as cluster:
        use_source_tree(cluster.members[1], export_source_tree(OLDEST_ROLLING, tmp_path))
        cluster.start(DEADLINE_S)
        file.write_text("roles: {r: []}\nusers: {'a*': {pattern: true, roles: [r]}}")
        assert ctl(cluster.members[0], f"cluster apply -f {file}").status == 0
        with cluster.members[0].client() as db:
            enable_auth(db, "secret")
        for number, member in enumerate(cluster.members):
            file.write_text(f"users: {{a{number}: {{roles: [r]}}}}")
            line = f"cluster apply -f {file} --user=root:secret"
            assert f'may have ended for "a{number}"' in ctl(member, line).errors
            assert ctl(member, f"{line} --check").status == 0
