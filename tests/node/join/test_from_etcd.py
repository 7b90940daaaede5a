"""`kvorumctl cluster init --from-etcd`: the choice of the copy, and real members with the data of a real etcd."""

import json
import os
from itertools import count
from unittest.mock import Mock

import pytest

from kvorum.errors import ApiError
from kvorum.install.etcd_data import copy_data, has_leftovers
from kvorum.install.etcd_unit import read_process
from kvorum.install.interfaces import Etcd
from kvorum.node.datadir import ETCD_COPY
from kvorum.node.join import from_etcd
from kvorum.node.join.etcd_copy import SUMMARY
from kvorum.node.join.waiting import Settings, WaitingMember
from kvorum.pb.join_pb2 import AgreeRequest, CommitRequest, EtcdCopy, JoinStatus, RestorePlan
from kvorum.pb.rpc_pb2 import Member
from loadtest.harness.launcher import Kind
from tests import commands
from tests.kvorum.ctl.in_process import ctl
from tests.node.join.machines import machines
from tests.ops.restoring import restored
from tests.servers import start_etcd, start_in_process
from tests.waiting import DEADLINE_S


def status(number, term=2, index=10, cluster_id=7, member_ids=(1, 2, 3)):
    copy = EtcdCopy(cluster_id=cluster_id, member_id=number, member_ids=member_ids, last_term=term, last_index=index)
    return JoinStatus(name=f"m{number}", replaces_etcd=True, etcd=copy)


@pytest.mark.parametrize(
    ("third", "expected"),
    [
        ([status(3)], ""),
        ([], "had the members 1, 2, 3, but --join leads to 1, 2"),
        ([status(2)], "leads to 1, 2, 2"),
        ([status(3, member_ids=(1, 2, 3, 4))], "m3 had the members 1, 2, 3, 4"),
        ([status(3, cluster_id=8)], "different etcd clusters"),
        ([JoinStatus(name="m3")], "m3 has no copy"),
        ([JoinStatus(name="m3", replaces_etcd=True)], "m3 has no copy"),
        ([JoinStatus(name="m3", etcd=status(3).etcd, enables_auth=True)], "--enable-auth of m3 would lock"),
    ],
)
def test_every_member_of_etcd_needs_a_copy(third, expected):
    obstacle = from_etcd.obstacle([status(1), status(2), *third])
    assert expected in obstacle and bool(obstacle) == bool(expected)


def test_higher_term_beats_a_longer_log_and_no_member_agrees_to_an_older_copy():
    statuses = [status(1, term=3, index=11), status(2, term=3, index=10), status(3, term=2, index=99)]
    assert from_etcd.most_recent(statuses).name == "m1"
    plans = [from_etcd.plan_for(each.etcd, RestorePlan()) for each in statuses]
    assert [from_etcd.covers(plan, statuses[1].etcd) for plan in (*plans, RestorePlan())] == [True, True, False, False]
    assert not from_etcd.covers(plans[0], None)
    assert not from_etcd.covers(plans[0], status(2, cluster_id=8).etcd)


@pytest.mark.parametrize("withdraws_first", [True, False])
def test_withdrawal_and_commit_exclude_each_other(withdraws_first):
    urls, copy = ("http://a:2380",), status(1).etcd
    settings = Settings("a", urls, urls, read_etcd_copy=lambda: copy)
    member = WaitingMember(settings, None, Mock(), count(1).__next__, Mock())
    proposal = AgreeRequest(members=[Member(ID=1, name="a", peerURLs=urls)])
    with pytest.raises(ApiError, match="may lack writes"):
        member.agree(proposal)
    proposal.restore = from_etcd.plan_for(copy, RestorePlan()).SerializeToString()
    commit = CommitRequest(cluster_id=member.agree(proposal).agreed_cluster_id)
    if withdraws_first:
        assert not member.withdraw().cluster_id
        for handler, request in ((member.agree, proposal), (member.commit, commit)):
            with pytest.raises(ApiError):
                handler(request)
    else:
        member.commit(commit)
        assert member.withdraw().cluster_id == commit.cluster_id


def copy_for(member, etcd, fence):
    """Does the installer's part, with any file as the fence."""
    (member.data_dir / ETCD_COPY).mkdir(parents=True)
    copy = copy_data(etcd, str(member.data_dir), (os.getuid(), os.getgid()))
    copy.fence = str(fence)
    (member.data_dir / SUMMARY).write_bytes(copy.SerializeToString())


@pytest.mark.live
@pytest.mark.full
@pytest.mark.always
@pytest.mark.rotating
def test_members_get_the_writes_of_the_most_recent_etcd_after_its_crash(tmp_path):
    fence = tmp_path / "fence"
    init = f"cluster init --wait={DEADLINE_S:.0f}s -w json"
    with machines(tmp_path, 3, secure=False) as cluster:
        # With this interval, the last writes are only in the WAL.
        with start_etcd({"backend-batch-interval": "1h"}) as etcd, etcd.client() as db:
            process = read_process(etcd.pid)
            for number, member in enumerate(reversed(cluster.members), 1):
                revision = db.put(f"k{number}", bytes([number]) * 1_000_000).revision
                db.get("k1")  # A single etcd 3.5.1 responds before it writes its WAL, and this read waits for that.
                etcd.kill()
                copy_for(member, Etcd("etcd", process.data_dir, process.wal_dir, 7, 4 - number, [1, 2, 3]), fence)
                member.launch()
                etcd.launch()
                etcd.wait_ready(DEADLINE_S)
        for member in cluster.members:
            member.wait_until_waiting("cluster init --from-etcd")
        last = cluster.members[2]
        assert "has no copy of a stopped etcd" in commands.run(cluster.command(f"{init} --from-etcd", last), 1).stderr
        fence.touch()
        assert "has replaced etcd" in commands.run(cluster.command(init, last), 1).stderr
        result = json.loads(cluster.ctl(f"{init} --from-etcd", last))
        assert (result["created"], result["revision"]) == (True, revision)
        assert cluster.client.get("k3").value == b"\3" * 1_000_000
        assert cluster.client.get("k1", revision=2).mod_revision == 2
        cluster.assert_hashes_equal()
        assert not json.loads(cluster.ctl(f"{init} --from-etcd", last))["created"]
        assert not any((member.data_dir / ETCD_COPY).exists() for member in cluster.members)


@pytest.mark.live
@pytest.mark.full
def test_etcds_users_keep_their_permissions(tmp_path):
    with machines(tmp_path, 1, secure=False) as cluster:
        (member,) = cluster.members
        with start_etcd() as etcd:
            for line in ("user add root:secret", "user add app:pw", "user grant-role app root", "auth enable"):
                assert ctl(etcd, line).status == 0
            result = ctl(etcd, "--user=root:secret cluster init --from-etcd")
            assert result.status == 1 and "kvorum install member --from-etcd" in result.errors
            process = read_process(etcd.pid)
            etcd.kill()
            copy_for(member, Etcd("etcd", process.data_dir, process.wal_dir, 7, 1, [1]), __file__)
        member.launch()
        anonymous = commands.run(cluster.command(f"cluster init --from-etcd --wait={DEADLINE_S:.0f}s", member), 1)
        assert "The cluster has been created" in anonymous.stderr
        output = cluster.ctl(f"--user=root:secret cluster init --from-etcd --wait={DEADLINE_S:.0f}s")
        assert "has replaced etcd" in output
        cluster.ctl("--user=app:pw put k v")
        cluster.ctl("put k v", status=1)


@pytest.mark.live
@pytest.mark.full
def test_outdated_tenants_in_etcds_database_are_not_revived(tmp_path):
    file = tmp_path / "cluster.db"
    with start_in_process() as source:
        for line in ("keyspace create tenant", "put k v", f"snapshot save {file}"):
            assert ctl(source, line).status == 0
    with machines(tmp_path, 1, secure=False) as cluster:
        (member,) = cluster.members
        with restored(file, tmp_path / "etcd", kind=Kind.ETCD) as (etcd, _):
            process = read_process(etcd.pid)
            etcd.kill()
            assert has_leftovers(process.data_dir)
            copy_for(member, Etcd("etcd", process.data_dir, process.wal_dir, 7, 1, [1]), __file__)
        member.launch()
        cluster.ctl(f"cluster init --from-etcd --wait={DEADLINE_S:.0f}s")
        assert cluster.client.get("k").value == b"v"
        assert "tenant" not in cluster.ctl("keyspace list")
