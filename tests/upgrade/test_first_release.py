"""A cluster of release 0.1.0 with mTLS and authentication loses nothing when all members restart on this one.

`--scale` multiplies the number of acknowledged writes between two steps.
"""

from contextlib import closing
from functools import partial
from itertools import takewhile

import pytest

from kvorum import Client, __version__
from loadtest.harness.launcher import wait_until
from tests.upgrade.harness import REPEATS, restart_together, secure_cluster, writing
from tests.upgrade.releases import WITH_AUTH, export_source_tree, release_of
from tests.waiting import DEADLINE_S

pytestmark = pytest.mark.live


@pytest.fixture
def cluster(tmp_path, tls):
    with closing(secure_cluster(tmp_path, tls, export_source_tree(WITH_AUTH, tmp_path))) as cluster:
        cluster.start()
        yield cluster


@pytest.mark.full
@pytest.mark.always
def test_joint_restart_under_load_loses_no_write_event_lease_or_user(cluster, tls):
    assert {release_of(member) for member in cluster.members} == {"0.1.0"}
    with Client(cluster.addresses[0], tls=tls, timeout=DEADLINE_S) as db:  # it waits for its only endpoint
        db.add_user("root", "secret")
        db.grant_role("root", "root")
        db.enable_auth()
    connect = partial(Client, tls=tls, user="root", password="secret", timeout=DEADLINE_S)
    acknowledged, users = {}, {"root"}

    def add_a_user_at_each_member():
        for member in cluster.running:
            with connect(member.address) as direct:
                name = f"user{len(users)}"
                direct.add_user(name, "secret")
                users.add(name)

    with connect(cluster.addresses) as db, db.lease(ttl=30) as lease, db.watch(prefix="k/", after=1) as changes:
        db.put("leased", "alive", lease=lease)
        with writing(partial(connect, cluster.addresses), acknowledged) as wait_for_writes:
            wait_for_writes()
            add_a_user_at_each_member()
            restart_together(cluster.members)
            wait_for_writes()
            add_a_user_at_each_member()
        last = db.put("k/end", "k/end" * REPEATS).revision
        before_end = takewhile(lambda change: change.revision < last, changes)
        watched = [(event.key, change.revision) for change in before_end for event in change]
        assert [revision for _, revision in watched] == list(range(3, last))
        assert acknowledged.items() <= set(watched)
        hashes = set()
        for member in cluster.members:
            assert release_of(member) == __version__
            wait_until(partial(member.log_records, "migrated the store"), "the migration", DEADLINE_S)
            assert list(member.data_dir.glob("member/db/*.blob"))
            assert not member.log_records("process failed")
            with connect(member.address) as direct:
                stored = {(item.key, item.value) for item in direct.scan(prefix="k/")}
                assert stored == {(key, key * REPEATS) for key, _ in [*watched, (b"k/end", last)]}
                assert direct.get("leased").value == b"alive"
                assert set(direct.users()) == users
                hashes.add(direct.hash_keys(revision=last))
        assert len(hashes) == 1
    print(f"{len(acknowledged)} acknowledged writes, {len(watched)} events")
