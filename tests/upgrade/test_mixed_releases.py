"""Real members of three releases in one cluster."""

from contextlib import closing
from urllib.request import urlopen

import pytest

from kvorum import EtcdError
from kvorum.base.protocol.keyspaces import path_prefix
from kvorum.client.api import PUT, Method
from kvorum.errors import Code
from kvorum.node.start.remote_http import fetch_hash
from kvorum.pb.operator_pb2 import ChangeRequest
from kvorum.pb.rpc_pb2 import PutRequest
from loadtest.harness.cluster import Cluster, RejectedError, call_json
from loadtest.harness.launcher import Kind, wait_until
from tests.calls import Api
from tests.keyspaces import create_keyspace
from tests.node.flags.parsing import config
from tests.upgrade.releases import WITH_AUTH, WITHOUT_AUTH, export_source_tree, use_source_tree
from tests.v2 import FLAGS, V2
from tests.waiting import DEADLINE_S

pytestmark = [pytest.mark.live, pytest.mark.slow]


@pytest.mark.full
@pytest.mark.always
def test_users_are_rejected_until_every_member_supports_them(tmp_path):
    oldest, with_auth = export_source_tree(WITHOUT_AUTH, tmp_path), export_source_tree(WITH_AUTH, tmp_path)
    with closing(Cluster(Kind.KVORUM, tmp_path)) as cluster:
        current, second, third = cluster.members

        def call(path, request):
            return call_json(current.address, f"/v3/{path}", request, 30)

        def restart(member, tree):
            use_source_tree(member, tree)
            member.restart()
            call("kv/put", {"key": "aw=="})

        def assert_rejected(*lacking):
            with pytest.raises(RejectedError, match='capability "auth"') as raised:
                call("auth/user/add", {"name": "root", "password": "secret"})
            assert {member for member in cluster.members if f"({member.name}," in str(raised.value)} == set(lacking)
            call("kv/put", {"key": "aw=="})

        use_source_tree(second, oldest)
        use_source_tree(third, oldest)
        cluster.start()
        assert_rejected(second, third)
        restart(second, None)
        assert_rejected(third)
        restart(third, with_auth)
        restart(second, oldest)  # a rollback withdraws the capabilities
        assert_rejected(second)
        restart(second, with_auth)
        call("auth/user/add", {"name": "root", "password": "secret"})
        for address in cluster.addresses:
            assert call_json(address, "/v3/auth/user/list", {}, 30)["users"] == ["root"]
        with Api(current.address) as api:
            assert 'capability "replication"' in api.status(ChangeRequest(action="LINK", new_id=1, lineage=1)).message
        assert not any(member.log_records("process failed") for member in cluster.members)
        with urlopen(f"http://{current.peer_address}/members", timeout=DEADLINE_S) as response:
            assert response.headers["X-Kvorum-Requires"] == "auth"


def test_keyspaces_are_rejected_until_every_member_supports_them(tmp_path):
    with_auth = export_source_tree(WITH_AUTH, tmp_path)
    with closing(Cluster(Kind.KVORUM, tmp_path)) as cluster:
        current, _, older = cluster.members
        use_source_tree(older, with_auth)
        cluster.start()
        with current.client() as db:
            db.get("k")  # linearizable, so it has applied every member's announcement
        with pytest.raises(EtcdError, match='capability "keyspaces"') as raised:
            create_keyspace(current, "alpha")
        assert [member for member in cluster.members if f"({member.name}," in str(raised.value)] == [older]
        with older.client() as db:
            with pytest.raises(EtcdError) as raised:
                db.call(Method(path_prefix(1, 1) + PUT.path, PUT.request, PUT.reply), PutRequest(key=b"k"))
            assert raised.value.code == Code.UNIMPLEMENTED
            header = db.call(PUT, PutRequest(key=b"other")).header
            assert header.revision == 2
        url = f"http://{older.peer_address}"
        assert fetch_hash(url, header.cluster_id, 0, config().peer_tls, 30, 1) == "404 page not found"

        use_source_tree(older, None)
        older.restart()
        create_keyspace(older, "alpha")
        for revision, member in enumerate(cluster.members, 2):
            with member.client(keyspace="alpha") as db:
                assert db.put("k", "v").revision == revision


def test_v2_writes_are_rejected_until_every_member_supports_them(tmp_path):
    with_auth = export_source_tree(WITH_AUTH, tmp_path)
    with closing(Cluster(Kind.KVORUM, tmp_path)) as cluster:
        current, other, older = cluster.members
        current.flags |= FLAGS
        use_source_tree(older, with_auth)
        cluster.start()
        with V2(current.address) as db:
            assert 'capability "v2" requires an upgrade' in db.set("/k").json["cause"]
            assert db.get("/k", quorum="true").json["errorCode"] == 100

            use_source_tree(older, None)
            older.restart()
            wait_until(lambda: db.get("", quorum="true").status == 200, "a leader")
            assert db.set("/k", "v").status == 201
        other.flags |= FLAGS
        other.restart()
        with V2(other.address) as db:
            assert db.get("/k").json["node"]["value"] == "v"
