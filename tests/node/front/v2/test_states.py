"""The v2 keys of a real member whose default keyspace is not active, or has a NOSPACE alarm."""

import subprocess

import pytest

from kvorum import errors
from kvorum.pb.operator_pb2 import Attempt, DescribeRequest
from kvorum.pb.rpc_pb2 import AlarmRequest
from loadtest.harness.replicas import tool_path
from tests.calls import Api
from tests.keyspaces import change
from tests.kvorum.utl.commands import save
from tests.servers import start_in_process
from tests.v2 import FLAGS, V2
from tests.waiting import DEADLINE_S

pytestmark = [pytest.mark.live, pytest.mark.slow]


@pytest.fixture(scope="module")
def server():
    with start_in_process(FLAGS) as server:
        with Api(server.address) as api:
            change(api, "LINK", new_id=1, lineage=1)
        yield server


def causes(db):
    responses = (db.set("/lock", "other"), db.delete("/lock"), db.get("/lock"), db.get("/", quorum="true"))
    return {
        (response.status, response.json.get("cause"))
        for response in (*responses, db.get("/lock", wait="true", waitIndex=1))
    }


def test_frozen_or_retired_cluster_rejects_v2_requests_except_migration(server, tmp_path):
    with V2(server.address) as db, Api(server.address) as api:
        index = db.set("/lock", "owner", ttl=600).index
        with db.open("keys/lock") as watch:
            change(api, "FREEZE", attempt=Attempt(id=1))
            assert causes(db) == {(500, errors.IS_FROZEN.message)}
            assert watch.next() is None
        change(api, "THAW", attempt=Attempt(id=1))
        assert db.set("/lock", "owner", prevValue="owner").index == index + 1

        change(api, "RETIRE")
        assert causes(db) == {(500, errors.IS_RETIRED.message)}
        summary = api(DescribeRequest(v2=True)).v2
        assert (summary.nodes, summary.more, summary.all_members_stop) == (1, False, True)
        status = [tool_path("kvorumutl"), "snapshot", "status", save(server.address, tmp_path / "retired.db")]
        assert subprocess.check_output(status, text=True, timeout=DEADLINE_S).endswith("\nv2 nodes: 1\n")
        with start_in_process(FLAGS) as target, V2(target.address) as copy, Api(target.address) as target_api:
            change(target_api, "RETIRE")
            line = f"migrate --into=v2 --source={server.address} --endpoints={target.address}"
            subprocess.run([tool_path("kvorumctl"), *line.split()], check=True, timeout=DEADLINE_S)
            change(target_api, "FORCE", epoch=1, bump_revision=1)
            assert copy.set("/lock", "other", prevExist="false").status == 412
        change(api, "FORCE", epoch=1, bump_revision=1)
        assert db.get("/lock").json["node"]["value"] == "owner"


def test_nospace_admits_only_writes_that_do_not_grow_their_node(server):
    alarm = {"memberID": 1, "alarm": "NOSPACE"}
    with V2(server.address) as db, Api(server.address) as api:
        db.set("/leader", "node1", ttl=600)
        db.set("/plain", "value")
        api(AlarmRequest(action="ACTIVATE", **alarm))
        try:
            assert db.set("/leader", "node1", ttl=600, prevValue="node1").status == 200
            assert db.set("/leader", "node2", ttl=600, prevValue="node2").json["errorCode"] == 101
            assert db.set("/leader", "node2", ttl=600, prevExist="false").json["errorCode"] == 105
            assert db.set("/absent", "v", prevExist="true").json["errorCode"] == 100
            assert db.set("/plain", "less").status == db.set("/plain", "same", prevExist="true").status == 200
            for response in (
                db.set("/leader", "node10", ttl=600, prevValue="node1"),
                db.set("/plain", "same", ttl=600),
                db.set("/absent"),
                db.call("POST", "keys/", form={"value": ""}),
            ):
                assert response.json["cause"] == errors.NO_SPACE.message
        finally:
            api(AlarmRequest(action="DEACTIVATE", **alarm))
