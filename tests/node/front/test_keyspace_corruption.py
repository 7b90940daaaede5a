"""Corruption checks of named keyspaces."""

import subprocess
import sys
from pathlib import Path

import pytest

from kvorum import errors
from kvorum.client import api
from kvorum.node.apply.mvcc.database import Database
from kvorum.node.apply.mvcc.prefixed import prefix_of
from kvorum.node.apply.mvcc.rows import HISTORY, HISTORY_END
from kvorum.node.corruption import FUTURE_REVISION
from kvorum.node.front.keyspaces.corruption import MAX_PASS_S, KeyspaceChecker
from kvorum.node.links.requests import ADDRESS, Op
from kvorum.node.remote.remote_http import fetch_hash
from kvorum.pb.operator_pb2 import Catalog, ListRequest
from kvorum.pb.rpc_pb2 import StatusRequest
from loadtest.harness.cluster import running_cluster
from loadtest.harness.launcher import Kind, wait_until
from tests.auth import enable_auth
from tests.keyspaces import create_keyspace
from tests.kvorum.utl.commands import save
from tests.node.corruption import alarms
from tests.node.flags.parsing import config
from tests.node.front.corruption_checker import CheckerUnderTest
from tests.servers import COMMON_FLAGS
from tests.waiting import DEADLINE_S

pytestmark = [pytest.mark.live, pytest.mark.slow]

PERIODIC = {"corrupt-check-time": "50ms"}
COMPACTION = {"feature-gates": "CompactHashCheck=true", "compact-hash-check-time": "50ms"}


@pytest.mark.full
@pytest.mark.parametrize("flags", [PERIODIC, COMPACTION], ids=["periodic", "compaction"])
def test_corrupt_alarm_is_raised_only_for_member_with_diverged_keyspace(flags, tmp_path):
    with running_cluster(Kind.KVORUM, 3, flags | COMMON_FLAGS) as cluster:
        leader = cluster.wait_for_leader()
        follower = next(candidate for candidate in cluster.members if candidate is not leader)

        def ctl(*arguments):
            command = [Path(sys.executable).with_name("kvorumctl"), f"--endpoints={leader.address}", *arguments]
            subprocess.run(command, input=b"yes\n", check=True, timeout=DEADLINE_S)

        importing = create_keyspace(leader, "importing", importing=True)
        prefix = prefix_of(create_keyspace(leader, "alpha").id)
        with leader.client(keyspace="alpha") as db:
            db.put("first", "value")
            for number in range(30):
                db.compact(db.put("k", str(number)).revision)
            enable_auth(db, "tenant")
        with follower.client() as db:
            db.put("k", "v")
            header = db.call(api.STATUS, StatusRequest()).header
        ctl("keyspace", "import", "copy", save(leader.address, tmp_path / "copy.db"))
        ctl("keyspace", "delete", "copy")
        url = f"http://{follower.peer_address}"
        assert fetch_hash(url, header.cluster_id, 0, config().peer_tls, 30, importing.id) == FUTURE_REVISION
        assert fetch_hash(url, header.cluster_id, 0, config().peer_tls, 30, 99) == errors.NO_KEYSPACE.message
        finished = "finished keyspace corruption check"
        earlier = len(leader.log_records(finished)) if flags is PERIODIC else 0
        wait_until(
            lambda: any(line["level"] == "info" for line in leader.log_records(finished)[earlier:]), "a full check"
        )
        follower.stop()
        assert alarms(leader) == []

        database = Database(str(follower.data_dir / "member" / "db"))
        row, kv = next(database.scan(prefix + HISTORY, prefix + HISTORY_END))
        database.write_unbatched([(row, kv.replace(b"value", b"VALUE"))])
        database.flush()
        database.close()
        follower.start()
        if flags is COMPACTION:
            with leader.client(keyspace="alpha", keyspace_user="root", keyspace_password="tenant") as db:
                db.compact(db.put("k", "last").revision)
        wait_until(lambda: alarms(leader), "the alarm")
        assert alarms(leader) == [{"memberID": str(header.member_id), "alarm": "CORRUPT"}]
        mismatch = "hashes must match" if flags is PERIODIC else "compaction hash mismatch"
        assert {line["keyspace"] for line in leader.log_records(mismatch)} == {"alpha"}


def test_keyspace_check_pass_is_time_bounded_and_next_pass_resumes():
    """The catalog has pages of two. Keyspace 2 is deleted after it was listed, and reading keyspace 6 fails."""
    under_test, queried = CheckerUnderTest(), []
    under_test.member.calls.now = lambda: len(queried) * MAX_PASS_S / 2

    def read(call, op, body, _flags, _user, address):
        if op == Op.KEYSPACE_LIST:
            ids = range(ListRequest.FromString(body).after_id + 1, 8)
            page = Catalog(keyspaces=[{"entry": {"id": candidate}} for candidate in ids[:2]], more=len(ids) > 2)
            call.reply(page.SerializeToString())
        elif status := {2: errors.NO_KEYSPACE, 6: errors.TIMEOUT}.get(ADDRESS.unpack(address)[0]):
            call.fail(*status)
        else:
            call.reply(b"")

    def peer_hashes(_revision, done, keyspace_id):
        queried.append(keyspace_id)
        done({2: "404 page not found"})

    checker = KeyspaceChecker(
        under_test.member, read, peer_hashes, under_test.accused.append, under_test.log, compactions=False
    )
    for expected in ([1, 3], [4, 5], [], [7], [1, 3]):
        queried.clear()
        checker.check()
        assert queried == expected
    assert under_test.accused == [] and under_test.messages.count("failed to check hash KV") == 1
