"""The v2 API of real members: etcd's defects that kvorum lacks, limits, and production conditions."""

import json
import os
import re
import socket
import subprocess
from contextlib import ExitStack, closing, suppress
from http.client import HTTPResponse
from math import inf

import pytest

from kvorum.node.links.v2 import MAX_DEPTH, MAX_PATH_BYTES
from loadtest.harness.deployment import running_deployment
from loadtest.harness.launcher import Kind, Server, etcd_tool, wait_until
from loadtest.harness.replicas import tool_path
from tests.kvorum.utl.commands import save
from tests.servers import start_kvorum
from tests.v2 import FLAGS, V2
from tests.waiting import DEADLINE_S

pytestmark = pytest.mark.live


@pytest.fixture(scope="module")
def server():
    with start_kvorum(FLAGS | {"front-workers": "2"}) as server:
        yield server


@pytest.fixture
def db(server):
    with V2(server.address) as db:
        yield db


@pytest.mark.slow
def test_directory_gets_a_ttl_and_expires_in_one_event(db):
    index = db.set("/ttl/a/b").index
    with db.open("keys/ttl/a/b") as existing, db.open("keys/ttl/a/absent") as absent:
        updated = db.set("/ttl", prevExist="true", ttl=1).json
        assert (updated["action"], updated["node"]["dir"], updated["node"]["modifiedIndex"]) == (
            "update",
            True,
            index + 1,
        )
        event = existing.next()
        assert (event["action"], event["node"]["key"], event["prevNode"]["modifiedIndex"]) == ("expire", "/ttl", index)
        assert db.set("/ttl/a/absent").index == index + 3 == absent.next()["node"]["modifiedIndex"]
    assert db.get("/ttl/a/other", wait="true", waitIndex=index + 2).json == event


@pytest.mark.parametrize(("ttl", "year"), [(10**10, "23"), (2**64 - 1, "2554")])
def test_huge_ttl_does_not_overflow(db, ttl, year):
    assert db.set("/huge", ttl=ttl).json["node"]["expiration"].startswith(year)
    assert db.get("/huge").json["node"]["ttl"] >= 10**10 - 60


@pytest.mark.parametrize("form", [b"value=a+%2F%ff", b"value=", b"value=a&dir=x", b"value=a;b", b"value=%z", b"v=1"])
def test_request_that_arrives_whole_gets_the_same_response_as_any_other(server, form):
    """An empty field in the query is ignored, but takes a request off the short path."""
    host, port = server.address.split(":")
    responses = []
    with socket.create_connection((host, int(port)), DEADLINE_S) as connection:
        for query in (b"", b"", b"?&"):
            for method, body in ((b"PUT", form), (b"GET", b"")):
                connection.sendall(
                    b"%b /v2/keys/whole/k%b HTTP/1.1\r\nHost: a\r\nContent-Length: %d\r\n" % (method, query, len(body))
                    + b"Content-Type: application/x-www-form-urlencoded\r\n\r\n%b" % body
                )
                with HTTPResponse(connection) as response:
                    response.begin()
                    without_indexes = re.sub(rb'(ndex":)\d+', rb"\1", response.read())
                    responses.append((response.status, response.headers.keys(), without_indexes))
    assert responses[2:4] == responses[4:]


def test_watch_history_skips_hidden_nodes_and_unrelated_directories(db):
    start = db.set("/h/_hidden").index
    db.set("/h/o/k")
    db.delete("/h/o", recursive="true")
    db.set("/h/other")
    assert db.get("/h", wait="true", recursive="true", waitIndex=start).json["node"]["key"] == "/h/o/k"
    assert db.get("/h/other", wait="true", waitIndex=start).json["action"] == "set"


@pytest.mark.slow
def test_streaming_watch_continues_from_history_to_live_events(db):
    indexes = [db.set("/s", number).index for number in range(3)]
    with db.open("keys/s", {"stream": "true", "waitIndex": indexes[0]}) as watch:
        indexes += [db.set("/s", number).index for number in range(50)]
        assert [watch.next()["node"]["modifiedIndex"] for _ in indexes] == indexes


@pytest.mark.slow
def test_slow_streaming_watcher_catches_up_or_is_closed_without_gaps(db):
    with db.open("keys/slow", {"stream": "true"}) as late, db.open("keys/slow", {"stream": "true"}) as lost:
        indexes = [db.set("/slow", "v" * 500_000).index for _ in range(30)]
        assert [late.next()["node"]["modifiedIndex"] for _ in indexes] == indexes
        for _ in range(1000):
            db.set("/other")
        read = [event["node"]["modifiedIndex"] for event in iter(lost.next, None)]
        assert 0 < len(read) < len(indexes) and read == indexes[: len(read)]
        assert db.set("/slow").index == late.next()["node"]["modifiedIndex"]


@pytest.mark.slow
@pytest.mark.rotating
def test_recursive_listing_of_40_mb_is_complete(db):
    for number in range(600):
        db.set(f"/large/{number % 20}/{number}", "v" * (100_000 if number < 400 else 1))
    nodes = db.get("/large", recursive="true", quorum="true").json["node"]["nodes"]
    assert sum(len(key["value"]) for node in nodes for key in node["nodes"]) == 40_000_200
    assert db.delete("/large", recursive="true").status == 200


@pytest.mark.full
def test_disk_space_of_deleted_values_is_reclaimed():
    def blob_bytes():
        with suppress(FileNotFoundError):  # RocksDB has just deleted one
            return sum(file.stat().st_size for file in server.data_dir.glob("member/db/*.blob"))
        return inf

    with start_kvorum(FLAGS) as server, V2(server.address) as db:
        for number in range(100):
            db.set(f"/d/{number}", os.urandom(500_000).hex(), noValueOnSuccess="true")
        wait_until(lambda: 100e6 < blob_bytes() < inf, "a flush")
        for _ in range(1000):
            db.set("/small")
        db.delete("/d", recursive="true")
        wait_until(lambda: blob_bytes() < 70e6, "the reclaimer")


@pytest.mark.slow
def test_requests_over_depth_key_value_and_form_limits_are_rejected(db):
    deepest = "/d" * MAX_DEPTH
    assert db.set(deepest).status == db.set("/" + "k" * (MAX_PATH_BYTES - 1)).status == 201
    assert deepest.encode() + b'"' in db.get("/d", recursive="true").body
    assert db.set("/largest", bytes(1_572_864)).status == 201
    for response, code, cause in (
        (db.set(deepest + "/d"), 209, "128 levels"),
        (db.call("POST", "keys" + "/e" * MAX_DEPTH), 209, "128 levels"),
        (db.get("/" + "k" * MAX_PATH_BYTES), 209, "4096 bytes"),
        (db.set("/k", "v" * 1_572_865), 210, "--max-request-bytes"),
        (db.call("PUT", "keys/k", form=b"a&" * 1000), 210, "1000 fields"),
        (db.call("PUT", "keys/k", form=b"value=a;b"), 210, "semicolon"),
        (db.call("PUT", "keys/k", form=b"v" * 9_500_000), 210, "too large"),
        (db.call("PUT", "kvorum/index", {"value": 1 << 53}), 203, "must be from"),
    ):
        assert (response.status, response.json["errorCode"]) == (400, code) and cause in response.json["cause"]
    assert db.get("/k").status == 404
    assert db.get("/%zz").status == 400
    assert db.call("GET", "keysx").status == db.call("GET", "auth/other").status == 404
    assert "72 bytes" in db.call("PUT", "auth/users/u", json={"user": "u", "password": "p" * 73}).json["message"]


@pytest.mark.slow
def test_raising_v2_index_closes_waiting_watches(db):
    with db.open("keys/raised") as watch:
        index = db.get("").index + 5000
        assert db.call("PUT", "kvorum/index", {"value": index}).index == index
        assert watch.next() is None
    assert db.call("PUT", "kvorum/index", {"value": 5}).index == index
    assert db.get("/raised", wait="true", waitIndex=index).json["errorCode"] == 401
    assert db.call("POST", "keys/raised").json["node"]["key"] == f"/raised/{index + 1:020}"


@pytest.mark.slow
def test_v2_password_and_certificate_auth_work_in_mtls_cluster():
    with running_deployment(1, 3, FLAGS | {"bcrypt-cost": "4"}) as deployment, ExitStack() as stack:
        (cluster,) = deployment.clusters

        def client(at, name=None, auth=None):
            return stack.enter_context(V2(cluster.addresses[at], deployment.tls(name) if name else cluster.tls, auth))

        wait_until(lambda: cluster.members[0].log_records("v2 keys are denied"), "the warning")
        assert client(1, "app").call("PUT", "auth/enable").status == 401
        root = client(
            0, "root", auth=("root", "r")
        )  # Until v2 has authentication, its certificate counts: that of v3's root.
        role = {"role": "app", "permissions": {"kv": {"read": ["/app/*"], "write": ["/app/*"]}}}
        for path, body in (
            ("users/root", {"user": "root", "password": "r"}),
            ("users/app", {"user": "app", "password": "a", "roles": ["app"]}),
            ("roles/app", role),
            ("roles/guest", {"role": "guest", "permissions": {"kv": {"read": ["/app"]}}}),
            ("enable", None),
        ):
            assert root.call("PUT", f"auth/{path}", json=body).status < 300
        by_password, by_certificate, guest = client(1, auth=("app", "a")), client(2, "app"), client(2, "stranger")
        assert by_password.set("/app/k", "1").status == 201
        assert by_certificate.get("/app/k", quorum="true").json["node"]["value"] == "1"
        assert [guest.get("/app", recursive=flag).status for flag in ("false", "true")] == [200, 401]
        assert guest.call("PUT", "kvorum/index", {"value": 99}).status == 401
        assert guest.call("GET", "keys/app", headers={"Authorization": "Basic ?"}).status == 401

        root.call("PUT", "auth/users/app", json={"user": "app", "password": "new"})
        assert by_password.set("/app/k").status == by_password.get("/app/k", quorum="true").status == 401

        with by_certificate.open("keys/app/k") as watch:
            start = root.set("/app/lock", ttl=2).index
            cluster.members[2].restart()
            assert watch.next() is None
        by_certificate.close()
        event = by_certificate.get("/app/lock", wait="true", waitIndex=start + 1).json
        assert (event["action"], event["node"]["modifiedIndex"]) == ("expire", start + 1)
        assert len(cluster.members[0].log_records("v2 keys are denied")) == 1


@pytest.mark.slow
def test_snapshot_restores_v2_data_in_kvorum_and_v3_data_in_etcd(tmp_path):
    with start_kvorum(FLAGS) as source, V2(source.address) as db:
        source.client().put("v3", "kept")
        db.set("/a/_b", "1", ttl=1000)
        db.call("PUT", "auth/users/u", json={"user": "u", "password": "p"})
        node = db.get("/a/_b").json["node"]
        file = save(source.address, tmp_path / "snapshot.db")
    for kind, program in ((Kind.KVORUM, tool_path("kvorumutl")), (Kind.ETCD, etcd_tool("etcdutl"))):
        (tmp_path / kind.value).mkdir()
        with closing(Server(kind, tmp_path / kind.value, FLAGS)) as member:
            peers = f"http://{member.peer_address}"
            flags = [
                f"--name={member.name}",
                f"--data-dir={member.data_dir}",
                f"--initial-cluster={member.name}={peers}",
            ]
            command = [program, "snapshot", "restore", file, *flags, f"--initial-advertise-peer-urls={peers}"]
            if kind is Kind.KVORUM:
                command.append("--bump-revision=0")
            subprocess.run(command, check=True, capture_output=True, timeout=DEADLINE_S)
            member.start()
            assert member.client().get("v3").value == b"kept"
            if kind is Kind.KVORUM:
                with V2(member.address) as db:
                    assert db.get("/a/_b").json["node"] | {"ttl": 0} == node | {"ttl": 0}
                    assert db.get("/a/_b", wait="true", waitIndex=1).json["node"]["value"] == "1"
                    assert json.loads(db.call("GET", "auth/users").body) == {"users": [{"user": "u"}]}
