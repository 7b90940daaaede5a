"""By default, no recovery uses a lost write's revision again, so a watch that resumes learns of the loss."""

import subprocess
from contextlib import closing

import pytest

from kvorum.node.flags import parse
from loadtest.harness.cluster import Cluster, call_json
from loadtest.harness.launcher import Kind, Server
from tests.commands import kvorumctl_command, output, run
from tests.keyspaces import create_keyspace
from tests.kvorum.utl.commands import hash_kv, restore, save, token, tool, write_with_users
from tests.quorum_loss import force_new_cluster, lose_two_writes
from tests.revision_bumps import BUMP, SAVED, check_bumped, is_from_clock, set_v2_key
from tests.servers import COMMON_FLAGS, start_in_process, start_kvorum, start_kvorum_cluster
from tests.waiting import DEADLINE_S, wait_for

pytestmark = [pytest.mark.live, pytest.mark.slow]


@pytest.fixture(scope="module")
def sources(tmp_path_factory):
    with start_kvorum() as member:
        member.client().put("kept", "1")
        file = save(member.address, tmp_path_factory.mktemp("bumps") / "saved.db")
        member.stop()
        yield {"snapshot": file, "data directory": member.data_dir, "store": member.data_dir / "member" / "db"}


def check_unchanged(db):
    assert db.put("new", "1").revision == SAVED + 1
    with db.watch("kept", after=1) as changes:
        assert changes.next(DEADLINE_S).revision == SAVED


@pytest.mark.rotating
@pytest.mark.parametrize(
    ("source", "flags", "bump"),
    [
        ("snapshot", [], None),
        ("data directory", [], None),
        ("store", [], None),
        ("snapshot", ["--mark-compacted"], None),
        ("snapshot", ["--bump-revision=50"], 50),
        ("snapshot", [f"--bump-revision={BUMP}", "--mark-compacted"], BUMP),
        ("snapshot", ["--bump-revision=0"], 0),
        ("data directory", ["--bump-revision=0", "--mark-compacted=false"], 0),
    ],
)
def test_restore_raises_the_revision_and_reports_it(sources, tmp_path, source, flags, bump):
    with closing(Server(Kind.KVORUM, tmp_path, COMMON_FLAGS)) as member:
        result = restore(Kind.KVORUM, sources[source], member, *flags)
        assert result.returncode == 0, result.stderr
        member.start()
        with member.client() as db:
            if bump != 0:
                check_bumped(db, bump)
                assert (f"rises by {bump}" if bump else "derives from the clock") in result.stderr
            else:
                check_unchanged(db)
                assert "misses events" in result.stderr


@pytest.mark.parametrize(
    ("flags", "text"),
    [
        (["--mark-compacted=false"], "use --bump-revision=0"),
        (["--bump-revision=0", "--mark-compacted"], "must be set together"),
        (["--replica", "--bump-revision=5"], "--replica keeps the source's revisions"),
        (["--replica", "--mark-compacted"], "must be set together"),
        ([f"--bump-revision={1 << 63}"], "must be below"),
    ],
)
def test_contradictory_bump_flags_restore_nothing(sources, tmp_path, flags, text):
    result = tool(Kind.KVORUM, "snapshot", "restore", sources["snapshot"], f"--data-dir={tmp_path}/new", *flags)
    assert result.returncode == 128 and text in result.stderr
    assert not (tmp_path / "new").exists()


def test_replica_keeps_the_revision(sources, tmp_path):
    with closing(Server(Kind.KVORUM, tmp_path, COMMON_FLAGS)) as member:
        assert "revision rises" not in restore(Kind.KVORUM, sources["snapshot"], member, "--replica").stderr
        member.start()
        assert hash_kv(member.address)[1:] == (SAVED, -1)


def test_members_restored_from_one_file_have_identical_stores(sources, tmp_path):
    with closing(Cluster(Kind.KVORUM, tmp_path)) as cluster:
        for member in cluster.members:
            assert restore(Kind.KVORUM, sources["snapshot"], member).returncode == 0
        cluster.start()
        (hashed,) = {hash_kv(member.address) for member in cluster.members}
        assert hashed[1] == hashed[2] and is_from_clock(hashed[1])


@pytest.mark.rotating
def test_restart_and_late_member_do_not_raise_a_restored_cluster_again(sources, tmp_path):
    with closing(Cluster(Kind.KVORUM, tmp_path)) as cluster:
        for member in cluster.members:
            assert restore(Kind.KVORUM, sources["snapshot"], member).returncode == 0
        *early, late = cluster.members
        for member in early:
            member.launch()
        for member in early:
            member.wait_ready(DEADLINE_S)
        raised = hash_kv(early[0].address)
        late.start()
        assert hash_kv(late.address) == raised
        cluster.stop()
        cluster.start()
        assert {hash_kv(member.address) for member in cluster.members} == {raised}


@pytest.mark.rotating
@pytest.mark.parametrize("recovery", ["restore", "force", "import", "promote"])
def test_data_above_the_clock_gets_the_default_bump_and_a_warning(sources, tmp_path, recovery):
    ahead = 1 << 50
    with closing(Server(Kind.KVORUM, tmp_path, COMMON_FLAGS)) as member:
        assert restore(Kind.KVORUM, sources["snapshot"], member, f"--bump-revision={ahead}").returncode == 0
        member.start()
        file, keyspace, text = save(member.address, tmp_path / "ahead.db"), None, ""
        if recovery == "import":
            keyspace, text = "shop", run(kvorumctl_command(member, f"keyspace import shop {file}")).stderr
        elif recovery == "force":
            call_json(member.address, "/v3/cluster/member/add", {"peerURLs": ["http://127.0.0.1:1"]})
            member.kill()
            force_new_cluster(member)
        else:
            member.stop()
            member.wipe()
            assert restore(Kind.KVORUM, file, member, *(["--replica"] if recovery == "promote" else [])).returncode == 0
            member.start()
        if recovery == "promote":
            text = run(kvorumctl_command(member, "replica promote --force --yes")).stderr
        with member.client(keyspace=keyspace) as db:
            check_bumped(db, ahead + BUMP)
        assert "check the clock" in text + member.log_path.read_text()


@pytest.mark.rotating
@pytest.mark.parametrize("source", ["snapshot", "data directory"])
def test_restore_bump_beyond_the_clock_also_raises_a_promoted_keyspace(tmp_path, source):
    with start_kvorum() as old, closing(Server(Kind.KVORUM, tmp_path, COMMON_FLAGS)) as member:
        create_keyspace(old, "shop")
        for keyspace in (None, "shop"):
            with old.client(keyspace=keyspace) as db:
                db.put("kept", "1")
        file = save(old.address, tmp_path / "saved.db")
        old.stop()
        path = file if source == "snapshot" else old.data_dir
        assert restore(Kind.KVORUM, path, member, f"--bump-revision={1 << 50}").returncode == 0
        member.start()
        output(kvorumctl_command(member, "replica promote --restored --force --yes"))
        for keyspace in (None, "shop"):
            with member.client(keyspace=keyspace) as db:
                check_bumped(db, 1 << 50)


def test_imported_keyspace_has_a_raised_revision_unless_the_bump_is_zero(sources):
    with start_kvorum() as member:
        for name, flags, check in (("bumped", "", check_bumped), ("exact", "--bump-revision=0", check_unchanged)):
            output(kvorumctl_command(member, f"keyspace import {name} {sources['snapshot']} {flags}"))
            with member.client(keyspace=name) as db:
                check(db)


def test_keyspace_restore_disables_authentication_only_with_a_flag(sources):
    with start_kvorum() as member:
        for line in ("keyspace create shop", "--keyspace=shop user add root:secret", "--keyspace=shop auth enable"):
            output(kvorumctl_command(member, line))
        line, read = f"keyspace restore shop {sources['snapshot']} --yes", "--keyspace=shop get kept"
        assert "--disable-auth" in output(kvorumctl_command(member, line), 1)
        assert "user name is empty" in output(kvorumctl_command(member, read), 1)
        assert "DISABLED" in run(kvorumctl_command(member, f"{line} --disable-auth")).stderr
        assert output(kvorumctl_command(member, read)) == "kept\n1\n"


@pytest.mark.rotating
def test_mirror_keeps_the_writes_that_its_restored_source_has_lost(sources, tmp_path):
    with closing(Server(Kind.KVORUM, tmp_path, COMMON_FLAGS)) as source, start_kvorum() as mirror:

        def make_mirror(flags, status=0):
            return output(kvorumctl_command(source, f"make-mirror --resume {flags} {mirror.address}"), status)

        source.start()
        for key in ("kept", "lost"):
            source.client().put(key, "later")
        make_mirror("--once")
        source.stop()
        source.wipe()
        assert restore(Kind.KVORUM, sources["snapshot"], source).returncode == 0
        source.start()
        for flags in ("--once", ""):
            assert "may have lost writes" in make_mirror(flags, 1)
        with mirror.client() as db:
            assert (db.get("kept").value, db.get("lost").value) == (b"later", b"later")
            make_mirror("--once --prune")
            assert (db.get("kept").value, db.get("lost")) == (b"1", None)


@pytest.mark.rotating
@pytest.mark.parametrize(
    ("history", "bump", "continues"),
    [
        ("up to date", None, True),
        ("has a lost write", None, False),
        ("up to date", BUMP, True),
        ("behind", BUMP, True),
        ("has a lost write", BUMP, False),
        ("has a lost write", 50, False),
        ("wrote past its checkpoint", BUMP, False),
    ],
)
def test_mirror_continues_after_a_forced_recovery_unless_it_may_have_a_lost_write(history, bump, continues):
    with start_kvorum_cluster() as cluster, start_kvorum() as mirror, mirror.client() as copy:

        def make_mirror(source, status=0):
            return output(kvorumctl_command(source, f"make-mirror --resume --once {mirror.address}"), status)

        leader = cluster.wait_for_leader()
        survivor = next(member for member in cluster.members if member is not leader)
        survivor.client().put("kept", "1")
        make_mirror(leader)
        if history == "behind":
            survivor.client().put("kept", "2")
        survivor.stop()
        leader.client().put("lost", "1")
        if history == "has a lost write":
            make_mirror(leader)
        if history == "wrote past its checkpoint":
            copy.put("lost", "1")
        cluster.stop()
        force_new_cluster(survivor, bump and {"force-new-cluster-bump-revision": str(bump)})
        survivor.client().put("new", "1")
        assert ("may have lost writes" in make_mirror(survivor, 0 if continues else 1)) != continues
        assert (bool(copy.get("new")), bool(copy.get("lost"))) == (continues, not continues)


def test_running_mirror_continues_after_a_lossless_forced_recovery_and_prunes_nothing():
    with start_kvorum_cluster() as cluster, start_kvorum() as mirror, mirror.client() as copy:
        survivor = cluster.members[0]
        survivor.client().put("kept", "1")
        copy.put("own", "1")
        with subprocess.Popen(kvorumctl_command(survivor, f"make-mirror {mirror.address}")) as process:
            try:
                wait_for(lambda: copy.get("kept"))
                cluster.stop()
                force_new_cluster(survivor)
                survivor.client().put("new", "1")
                wait_for(lambda: copy.get("new"))
            finally:
                process.kill()
        assert copy.get("own")


@pytest.mark.rotating
@pytest.mark.parametrize("bump", [0, 50])
def test_forced_new_cluster_raises_the_revision_by_its_flag(bump):
    with start_kvorum_cluster() as cluster:
        survivor = lose_two_writes(cluster)
        force_new_cluster(survivor, {"force-new-cluster-bump-revision": str(bump)})
        assert ("raising the revision" in survivor.log_path.read_text()) == bool(bump)
        with survivor.client() as db:
            if bump:
                check_bumped(db, bump)
            else:
                check_unchanged(db)


def test_forced_new_cluster_raises_the_revision_once():
    with start_kvorum_cluster() as cluster:
        survivor = lose_two_writes(cluster)
        for _ in range(2):
            force_new_cluster(survivor)
        with survivor.client() as db:
            check_bumped(db)


def test_forced_new_cluster_keeps_the_revision_with_zero_in_a_configuration_file():
    parsed = parse(["kvorum", "--config-file=f"], {}, lambda _path: b"force-new-cluster-bump-revision: 0\n")
    assert parsed.config.forced_revision_bump == 0


@pytest.mark.parametrize("flags", ["", "--learner"])
def test_member_with_force_new_cluster_admits_no_other_until_its_restart(flags):
    with start_kvorum(flags={"force-new-cluster": "true"}) as member:
        command = kvorumctl_command(member, f"member add other --peer-urls=http://127.0.0.1:1 {flags}")
        assert "restart it without that flag" in output(command, 1)
        member.stop()
        member.flags = COMMON_FLAGS
        member.start()
        assert "to cluster" in output(command)


def test_forced_new_cluster_without_other_voters_keeps_the_revision():
    with start_kvorum() as member:
        member.client().put("kept", "1")
        call_json(member.address, "/v3/cluster/member/add", {"peerURLs": ["http://127.0.0.1:1"], "isLearner": True})
        force_new_cluster(member)
        with member.client() as db:
            check_unchanged(db)


def test_forced_new_cluster_raises_the_v2_index_and_leaves_named_keyspaces_to_their_promotion():
    with start_kvorum_cluster(flags={"enable-v2": "true"}) as cluster:
        first = cluster.members[0]
        create_keyspace(first, "shop")
        first.client(keyspace="shop").put("kept", "1")
        before = set_v2_key(first)
        survivor = lose_two_writes(cluster)
        force_new_cluster(survivor)
        assert not is_from_clock(before) and is_from_clock(set_v2_key(survivor))
        output(kvorumctl_command(survivor, "replica promote --restored --force --yes"))
        for keyspace in (None, "shop"):
            with survivor.client(keyspace=keyspace) as db:
                check_bumped(db)


@pytest.mark.parametrize("has_auth", [False, True])
def test_restores_from_before_the_first_v2_write_issue_no_index_twice(tmp_path, has_auth):
    with start_in_process() as source:
        if has_auth:
            write_with_users(source.address)
        file = save(source.address, tmp_path / "saved.db", token(source.address, "root", "r") if has_auth else ())
    flags = {**COMMON_FLAGS, "enable-v2": "true", "allow-v2-without-auth": "true"}
    with closing(Server(Kind.KVORUM, tmp_path, flags)) as member:
        assert restore(Kind.KVORUM, file, member).returncode == 0
        member.start()
        index = set_v2_key(member)
        assert is_from_clock(index)
        member.restart()
        assert set_v2_key(member) == index + 1
