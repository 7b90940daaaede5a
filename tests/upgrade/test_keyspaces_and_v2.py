"""An upgrade from 0.7.0 with keyspaces and v2 data, on three members with mTLS and authentication."""

import subprocess
from contextlib import closing
from functools import partial
from itertools import count, takewhile

import pytest

from kvorum import Client
from kvorum.client import api
from kvorum.client.operator_api import CHANGE, DESCRIBE
from kvorum.pb.operator_pb2 import Attempt, ChangeRequest, DescribeRequest
from kvorum.pb.rpc_pb2 import AlarmRequest
from loadtest.harness.launcher import wait_until
from loadtest.harness.replicas import tool_path
from tests.upgrade.harness import REPEATS, restart_together, secure_cluster, writing
from tests.upgrade.releases import WITH_V2, export_source_tree, release_of
from tests.v2 import FLAGS, V2
from tests.waiting import DEADLINE_S

pytestmark = pytest.mark.live

TENANT = {"keyspace": "alpha", "keyspace_user": "root", "keyspace_password": "tenant"}


@pytest.fixture
def cluster(tmp_path, tls):
    with closing(secure_cluster(tmp_path, tls, export_source_tree(WITH_V2, tmp_path), FLAGS)) as cluster:
        cluster.start()
        yield cluster


def enable_auth(db, password):
    db.add_user("root", password)
    db.grant_role("root", "root")
    db.enable_auth()


@pytest.mark.full
@pytest.mark.always
def test_joint_restart_keeps_keyspaces_and_v2_data(cluster, tls, tmp_path):
    assert {release_of(member) for member in cluster.members} == {"0.7.0"}
    with Client(cluster.addresses[0], tls=tls, timeout=DEADLINE_S) as db:  # it waits for its only endpoint
        enable_auth(db, "secret")
    connect = partial(Client, tls=tls, user="root", password="secret", timeout=DEADLINE_S)
    first, _, last = cluster.members
    acknowledged = {}
    v2_keys = {}
    numbers = count()

    def ctl(member, line):
        flags = f"--endpoints={member.address} --cacert={tls.ca} --cert={tls.certificate} --key={tls.key}"
        flags += f" --user=root:secret --dial-timeout={DEADLINE_S}s --command-timeout={DEADLINE_S}s"
        command = [tool_path("kvorumctl"), *flags.split(), *line.split()]
        result = subprocess.run(command, capture_output=True, text=True, timeout=2 * DEADLINE_S)
        return result.stderr if result.returncode else None

    def v2(member):
        with V2(member.address, tls) as probe:
            wait_until(lambda: probe.get("/", quorum="true").status == 200, "a leader", DEADLINE_S)
        return V2(member.address, tls)

    def write_v2():
        for member in cluster.running:
            with v2(member) as db:
                for number in (next(numbers), next(numbers)):
                    node = db.call("POST", "keys/queue", form={"value": number, "ttl": 3600}).json["node"]
                    v2_keys[node["key"]] = node["value"]
                oldest = min(v2_keys)
                assert db.delete(oldest).status == 200
                del v2_keys[oldest]
                assert {
                    node_json["key"]: node_json["value"] for node_json in db.get("/queue").json["node"]["nodes"]
                } == v2_keys

    def renew_under_nospace():
        with connect(first.address) as db, v2(first) as tree:
            tree.set("/leader", "me", ttl=3600)
            db.call(api.ALARM, AlarmRequest(action="ACTIVATE", memberID=1, alarm="NOSPACE"))
            response = tree.set("/leader", "me", ttl=3600, prevValue="me")
            db.call(api.ALARM, AlarmRequest(action="DEACTIVATE", memberID=1, alarm="NOSPACE"))
        return response.json.get("cause")

    def describe():
        with connect(first.address) as db:
            return db.call(DESCRIBE, DescribeRequest(v2=True))

    def change(action, **fields):
        entry = describe().entry
        with connect(first.address) as db:
            db.call(CHANGE, ChangeRequest(action=action, id=entry.id, version=entry.version, **fields))

    restore = f"keyspace restore beta {tmp_path}/beta.db --yes"
    for line in ("keyspace create alpha", "keyspace create beta", f"--keyspace=beta snapshot save {tmp_path}/beta.db"):
        assert ctl(first, line) is None
    with connect(cluster.addresses, keyspace="alpha") as db:
        enable_auth(db, "tenant")
    tenant = partial(connect, cluster.addresses, **TENANT)

    with tenant() as db, db.lease(ttl=60) as lease, db.watch(prefix="k/", after=1) as changes:
        db.put("leased", "alive", lease=lease)
        with writing(tenant, acknowledged) as progress:
            progress()
            write_v2()
            # The earlier release takes a v2 write while it is frozen. The replay of its WAL must store it too.
            change("LINK", new_id=1, lineage=1)
            change("FREEZE", attempt=Attempt(id=1))
            with v2(last) as old:
                assert old.set("/frozen", "old release").status == 201
            change("THAW", attempt=Attempt(id=1))
            restart_together(cluster.members)
            progress()
            write_v2()
        end = db.put("k/end", "k/end" * REPEATS).revision
        before_end = takewhile(lambda change: change.revision < end, changes)
        watched = [(event.key, change.revision) for change in before_end for event in change]
        assert [revision for _, revision in watched] == list(range(3, end))
        assert acknowledged.items() <= set(watched)

        assert renew_under_nospace() is None and ctl(last, restore) is None
        assert describe().v2.all_members_stop
        states = set()
        for member in cluster.members:
            assert not member.log_records("process failed")
            with connect(member.address, **TENANT) as direct, v2(member) as tree:
                stored = {(item.key, item.value) for item in direct.scan(prefix="k/")}
                assert stored == {(key, key * REPEATS) for key, _ in [*watched, (b"k/end", end)]}
                assert direct.get("leased").value == b"alive"
                frozen = tree.get("/frozen")
                assert frozen.json["node"]["value"] == "old release"
                states.add((direct.hash_keys(revision=end), frozen.index))
        assert len(states) == 1
