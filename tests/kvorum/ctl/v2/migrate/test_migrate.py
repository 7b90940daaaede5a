"""`kvorumctl migrate` between running servers."""

import json
import socket
from contextlib import ExitStack, closing
from datetime import datetime
from unittest import mock

import pytest

from kvorum import TLS, Client
from kvorum.base.cli.main import run
from kvorum.base.protocol.limits import V2_LISTING_ADVICE
from kvorum.client import api
from kvorum.ctl.commands import ROOT
from kvorum.ctl.v2.migrate.plan import Item, Reason
from kvorum.ctl.v2.migrate.source import Source
from kvorum.ctl.v2.migrate.v2_target import V2Target
from kvorum.ctl.v2.migrate.v3_target import V3Target
from kvorum.errors import IS_REPLICA
from kvorum.pb import rpc_pb2 as rpc
from kvorum.tools.v2_client.client import Client as V2Client
from kvorum.tools.v2_client.client import ClientSettings, parse_url_endpoint
from kvorum.tools.v2_client.responses import V2Error
from loadtest.harness.launcher import Kind
from loadtest.harness.replicas import running_replica
from tests.clients.etcdctl import environment
from tests.kvorum.ctl.side_by_side import ETCDCTL, UNUSED_ADDRESS
from tests.kvorum.ctl.side_by_side import run as run_tool
from tests.kvorum.ctl.v2.tools import http_response, in_process, scripted_server, secure_cluster
from tests.servers import start_etcd, start_etcd_cluster, start_in_process, start_kvorum
from tests.v2 import FLAGS, V2
from tests.waiting import DEADLINE_S

pytestmark = pytest.mark.live

LIMIT = 20_000


def command(line, variables=None):
    return in_process(run, ROOT, line, environment() | {"ETCDCTL_DIAL_TIMEOUT": "30s"} | (variables or {}))


class Pair:
    def __init__(self, source, target):
        self.line = f"migrate --source {source.address} --endpoints {target.address}"
        self.source, self.target, self.v3 = V2(source.address), V2(target.address), Client(target.address)

    def migrate(self, flags):
        """(exit code, copied, already present, {name: reason})"""
        result = command(f"{self.line} -w json {flags}")
        assert result.out, result.error
        self.report, self.error = json.loads(result.out), result.error
        problems = {problem["name"]: problem["reason"] for problem in self.report["not_copied"]}
        return result.status, self.report["copied"], self.report["present"], problems

    def keys(self):
        found = self.v3.call(api.RANGE, rpc.RangeRequest(key=b"\0", range_end=b"\0")).kvs
        return {kv.key.decode(): kv for kv in found}

    def close(self):
        for client in (self.source, self.target, self.v3):
            client.close()


@pytest.fixture(scope="module")
def servers():
    limits = {"max-request-bytes": str(LIMIT), "max-txn-ops": "40"}
    with start_etcd(FLAGS) as source, start_in_process(FLAGS | limits) as target:
        yield source, target


@pytest.fixture
def pair(servers):
    pair = Pair(*servers)
    yield pair
    for v2 in (pair.source, pair.target):
        for node in v2.get("/").json["node"].get("nodes", ()):
            v2.delete(node["key"], recursive="true")
    pair.v3.delete(prefix="")
    pair.close()


def tree(v2, key="/"):
    def walk(node):
        for child in node.get("nodes", ()):
            yield child["key"], child
            yield from walk(child)

    return dict(walk(v2.get(key, recursive="true").json["node"]))


def contents(v2, key="/"):
    return {path: (node.get("value"), "expiration" in node) for path, node in tree(v2, key).items()}


def fill(v2):
    v2.set("/app/a%20b%3F%25+", "é&=;\n")
    v2.set("/app/blank")
    v2.set("/session", dir="true", ttl=1000)
    v2.set("/session/inherits", "1")
    v2.set("/session/later", "2", ttl=5000)
    v2.set("/session/sooner", "3", ttl=500)
    v2.set("/session/_in/deep/k", "4")
    v2.set("/empty", dir="true")
    for number in range(50):
        v2.call("POST", "keys/queue", form={"value": number})


@pytest.mark.slow
def test_migrate_into_v2_copies_tree_and_ttls_and_is_idempotent(pair):
    fill(pair.source)
    flags, index = "--into v2 --hidden session/_in/deep/", pair.target.get("/").index
    assert pair.migrate(f"{flags} --dry-run") == (0, 62, 0, {})
    assert pair.target.get("/").index == index
    assert pair.migrate(flags) == (0, 62, 0, {})
    for key in ("/", "/session/_in"):
        assert contents(pair.target, key) == contents(pair.source, key)
    copies = tree(pair.target)
    for path, node in tree(pair.source).items():
        if "expiration" in node:
            assert datetime.fromisoformat(copies[path]["expiration"]) >= datetime.fromisoformat(node["expiration"])
            assert round(copies[path]["ttl"], -2) == round(node["ttl"], -2)
    assert min(node["createdIndex"] for node in copies.values()) > pair.source.get("/").index
    assert pair.migrate(flags) == (0, 0, 62, {})
    assert pair.target.call("POST", "keys/queue").json["node"]["key"] == max(tree(pair.target, "/queue"))
    assert pair.keys() == {}


@pytest.mark.slow
def test_migrate_into_v3_maps_keys_to_prefix_and_ttls_to_leases(pair):
    fill(pair.source)
    flags, empty = "--into v3 --dest-prefix old --hidden /session/_in", {"/empty": "empty_directory"}
    leases = len(pair.v3.call(api.LEASE_LEASES, rpc.LeaseLeasesRequest()).leases)
    assert pair.migrate(f"{flags} --dry-run") == (1, 56, 0, empty)
    assert (pair.keys(), len(pair.v3.call(api.LEASE_LEASES, rpc.LeaseLeasesRequest()).leases)) == ({}, leases)
    assert pair.migrate(flags) == (1, 56, 0, empty)
    keys = pair.keys()
    expected = {f"old{path}": node["value"] for path, node in tree(pair.source).items() if "value" in node}
    assert {key: kv.value.decode() for key, kv in keys.items()} == expected | {"old/session/_in/deep/k": "4"}
    ttls = {
        key.removeprefix("old/session/"): pair.v3.call(api.TIME_TO_LIVE, rpc.LeaseTimeToLiveRequest(ID=kv.lease))
        for key, kv in keys.items()
        if kv.lease
    }
    rounded = {key: round(lease.grantedTTL, -2) for key, lease in ttls.items()}
    assert rounded == {"inherits": 1000, "later": 1000, "_in/deep/k": 1000, "sooner": 500}
    assert len({lease.ID for lease in ttls.values()}) == 2
    assert pair.migrate(flags) == (1, 0, 56, empty)
    assert pair.keys() == keys


@pytest.mark.slow
def test_migrate_into_v2_reports_conflicts_unless_overwrite_is_set(pair):
    for key in ("/value", "/ttl", "/is-key/child", "/is-dir", "/dir-ttl/child"):
        pair.source.set(key, "new")
    pair.target.set("/value", "old")
    pair.target.set("/ttl", "new", ttl=1000)
    pair.target.set("/is-key", "old")
    pair.target.set("/is-dir/kept", "old")
    pair.target.set("/dir-ttl", dir="true", ttl=1000)
    before = contents(pair.target)
    problems = dict.fromkeys(("/value", "/ttl", "/is-key", "/dir-ttl"), "conflict")
    problems |= dict.fromkeys(("/is-key/child", "/is-dir"), "blocked")
    assert pair.migrate("--into v2 --dry-run") == pair.migrate("--into v2") == (1, 1, 0, problems)
    assert contents(pair.target) == before | {"/dir-ttl/child": ("new", False)}
    for flag in ("--dry-run", ""):
        assert pair.migrate(f"--into v2 --overwrite {flag}") == (1, 5, 1, {"/is-dir": "blocked"})
    assert contents(pair.target) == contents(pair.source) | {"/is-dir": (None, False), "/is-dir/kept": ("old", False)}


@pytest.mark.slow
def test_migrate_into_v3_reports_existing_and_raced_keys_unless_overwrite_is_set(pair, monkeypatch):
    for key in ("/a", "/b", "/raced"):
        pair.source.set(key, "new")
    pair.v3.put("/a", "old")
    grant = V3Target._grant

    def write_meanwhile(*arguments):  # between the read and the write
        pair.v3.put("/raced", "other")
        grant(*arguments)

    monkeypatch.setattr(V3Target, "_grant", write_meanwhile)
    assert pair.migrate("--into v3") == (1, 1, 0, {"/a": "conflict", "/raced": "conflict"})
    assert [kv.value for kv in pair.keys().values()] == [b"old", b"new", b"other"]
    monkeypatch.undo()
    assert pair.migrate("--into v3 --overwrite") == (0, 2, 1, {})
    assert [kv.value for kv in pair.keys().values()] == [b"new"] * 3


@pytest.mark.slow
@pytest.mark.rotating
@pytest.mark.parametrize("into", ["v2", "v3"])
def test_migrate_reports_oversized_binary_and_missing_keys_as_not_copied(pair, into):
    long = "/" + "n" * 200_000
    pair.source.set("/fine", "1")
    pair.source.set("/binary", b"\xff")
    pair.source.set("/large", "x" * (LIMIT + 1))
    pair.source.set("/huge", "x" * 8_000_000)
    pair.source.set(long, "1")
    problems = {"/large": "limit", "/huge": "limit", long: "limit", "/_none": "not_found"}
    flags = f"--into {into} --hidden /_none"
    assert pair.migrate(flags) == (1, 1, 0, problems | {"/binary": "invalid_utf8"})
    assert (pair.report["finished"], pair.error) == (True, "Error: the copy is incomplete\n")
    assert pair.migrate(f"{flags} --allow-replaced") == (1, 1, 1, problems)
    out = command(f"{pair.line} {flags}").out
    assert out.startswith("Copied: 0, already present: 1, not copied: 5 ")
    assert 'Not copied (3): nodes beyond the target\'s limits\n  "/huge": ' in out


@pytest.mark.parametrize("into", ["v2", "v3"])
def test_migrate_reports_expired_keys_and_source_changes_during_the_copy(pair, monkeypatch, into):
    pair.source.set("/d", dir="true", ttl=1000)
    pair.source.set("/d/k", "1")
    now, current_index = Source.now, Source.current_index
    monkeypatch.setattr(Source, "now", lambda self: now(self) + 2000)
    monkeypatch.setattr(Source, "current_index", lambda self: pair.source.set("/late") and current_index(self))
    status, copied, _, problems = pair.migrate(f"--into {into}")
    assert (status, copied, problems["/d/k"], pair.report["source_changed"]) == (1, 0, "expired", True)
    assert pair.error.startswith("Error: the source changed during the copy\n")
    assert (tree(pair.target), pair.keys()) == ({}, {})


def test_late_migrate_write_does_not_revive_an_expired_directory(pair):
    times = iter([0, 0])  # the directory expires while the request is in flight
    access = ClientSettings((parse_url_endpoint(pair.target.address),), None)
    target = V2Target(access, lambda: next(times, 20), overwrite=False, dry_run=False)
    outcomes = target.copy([Item("/gone/k", "v", expires_at=10, expires_with="/gone")])
    target.close()
    assert (outcomes, tree(pair.target)) == ([(Reason.EXPIRED, "/gone/k", "")], {})


@pytest.mark.slow
def test_migrate_rerun_continues_after_a_failure(pair, monkeypatch):
    fill(pair.source)
    copy = V2Target.copy

    def failing(self, batch):
        if batch[0].path == "/app/blank":
            raise V2Error("lost")
        return copy(self, batch)

    monkeypatch.setattr(V2Target, "copy", failing)
    status, copied, _, _ = pair.migrate("--into v2")
    assert (status, pair.report["finished"], copied) == (1, False, len(tree(pair.target)))
    assert pair.error.startswith("Error: target: lost\nRun the command again")
    monkeypatch.undo()
    assert pair.migrate("--into v2") == (0, 59 - copied, copied, {})
    assert contents(pair.target) == contents(pair.source)


@pytest.mark.parametrize(
    ("line", "status", "error"),
    [
        ("--into v2", 128, "--source is required"),
        ("--source {0}", 128, "--into must be v2 or v3"),
        ("--source {0} --into v2 --dest-prefix p", 128, "--dest-prefix requires --into=v3"),
        ("--source {0} --into v2 --keyspace k", 128, "--keyspace requires --into=v3"),
        ("--source {0} --into v2 --source-cert c", 128, "must both be present"),
        ("--source {0} --into v2 --source-cacert /missing", 128, "/missing: no such file"),
        ("--source {0} --into v2 --command-timeout 0", 128, "--command-timeout must be positive"),
        ("--source {2} --into v2", 1, "source: dial tcp"),
        ("--source http://root:secret@{0} --into v2", 128, "cannot contain a user or password"),
        ("--source {1} --into v2", 1, "target: it is not kvorum"),
    ],
)
def test_migrate_reports_invalid_flags_and_unusable_endpoints(servers, line, status, error):
    source, target = (server.address for server in servers)
    with V2(target) as v2:
        v2.set("/_index")
    result = command(f"migrate --endpoints {source} " + line.format(source, target, UNUSED_ADDRESS))
    assert (result.status, result.out) == (status, "")
    assert error in result.error


@pytest.mark.slow
@pytest.mark.parametrize("size", [1, pytest.param(3, marks=pytest.mark.full)])
def test_migrate_from_kvorum_works_with_mtls_and_auth_on_both_sides(tmp_path, size):
    with (
        secure_cluster(Kind.KVORUM, tmp_path / "source", 1) as (source, source_urls, source_ca, source_files),
        secure_cluster(Kind.KVORUM, tmp_path / "target", size) as (target, urls, ca, files),
        V2(source.members[0].address, TLS(source_ca, source_files.certificate, source_files.key)) as old,
        V2(target.members[0].address, TLS(ca, files.certificate, files.key)) as new,
    ):
        old.set("/d/k", "v")
        old.call("PUT", "auth/users/app", json={"user": "app", "password": "p"})
        for v2, password in ((old, "old"), (new, "new")):
            v2.call("PUT", "auth/users/root", json={"user": "root", "password": password})
            assert v2.call("PUT", "auth/enable").status == 200
        line = (
            f"migrate --source https://{UNUSED_ADDRESS},{source_urls[0]} --source-cacert {source_ca} "
            f"--source-cert {source_files.certificate} --source-key {source_files.key} "
            f"--endpoints https://{UNUSED_ADDRESS},{','.join(urls)} --cacert {ca} --cert "
            f"{files.certificate} --key {files.key}"
        )
        login = {"KVORUMCTL_SOURCE_USER": "root:old"}
        assert "source: 110" in command(f"{line} --into v2 --source-user root:wrong").error
        assert "target: Insufficient credentials" in command(f"{line} --into v2", login).error
        result = command(f"{line} --into v2 --user root:new", login)
        assert result.status == 1
        assert result.out.startswith("Copied: 2, already present: 0, not copied: 1 ")
        assert '  "user app"\n' in result.out
        assert new.get("/d/k", quorum="true").json["node"]["value"] == "v"

        for step in ("user add root:v3", "auth enable"):
            assert run_tool(ETCDCTL, None, f"{line[line.index('--endpoints') :]} {step}").status == 0
        result = command(f"{line} --into v3 --user root:v3", login)
        assert (result.status, result.out.startswith("Copied: 1,"), '"user app"' in result.out) == (0, True, True)


@pytest.mark.slow
@pytest.mark.rotating
def test_migrate_reports_target_auth_that_is_weaker_than_the_source():
    with start_etcd(FLAGS) as source, start_in_process(FLAGS) as target, closing(Pair(source, target)) as pair:
        revoke = {"role": "guest", "revoke": {"kv": {"read": ["/*"], "write": ["/*"]}}}
        for v2 in (pair.source, pair.target):
            v2.auth = ("root", "p")
            assert v2.call("PUT", "auth/users/root", json={"user": "root", "password": "p"}).status == 201
        assert pair.source.call("PUT", "auth/enable").status == 200
        assert pair.source.call("PUT", "auth/roles/guest", json=revoke).status == 200
        flags = "--into v2 --source-user root:p --user root:p"
        assert pair.migrate(flags) == (1, 0, 0, {"authentication": "account", "role guest": "account"})
        assert pair.target.call("PUT", "auth/enable").status == 200
        assert pair.migrate(flags) == (1, 0, 0, {"role guest": "account"})
        assert pair.report["not_copied"][0]["detail"] == 'only in the target: "read /*", "write /*"'
        assert pair.source.call("DELETE", "auth/roles/guest").status == 200
        assert pair.migrate(flags) == (1, 0, 0, {"role guest": "account"})
        assert pair.target.call("PUT", "auth/roles/guest", json=revoke).status == 200
        assert pair.migrate(flags) == (0, 0, 0, {})


def test_v2_listing_above_the_size_limit_is_read_per_directory():
    def listing(index, *nodes):
        return http_response(200, json.dumps({"node": {"dir": True, "key": "/a", "nodes": nodes}}).encode(), index)

    too_large = http_response(500, json.dumps({"errorCode": 300, "cause": V2_LISTING_ADVICE}).encode())
    gone = http_response(404, b'{"errorCode":100}')
    root = listing(7, {"key": "/a", "dir": True}, {"key": "/gone", "dir": True}, {"key": "/k"})
    with scripted_server(too_large, root, listing(8, {"key": "/a/k"}), gone) as (url, seen):
        source = Source(V2Client(ClientSettings((parse_url_endpoint(url),), None)), [])
    assert (source.index, [node.key for node in source.nodes]) == (7, ["/a", "/a/k", "/k"])
    assert [request.partition("keys")[2].replace("quorum=true&", "") for request in seen] == [
        *("/?recursive=true", "/?recursive=false", "/a?recursive=true", "/gone?recursive=true")
    ]


@pytest.mark.full
def test_migrate_copies_kvorum_v2_tree_above_the_listing_limit():
    with start_kvorum(FLAGS) as server, closing(Pair(server, server)) as pair:
        for number in range(48):
            assert pair.source.set(f"/top/{number % 4}/{number}", "\0" * 1_000_000).status == 201
        assert pair.source.get("/", recursive="true").status == 500
        assert pair.migrate("--into v3") == (0, 48, 0, {})


@pytest.mark.slow
def test_migrate_continues_after_target_aborts_an_oversized_upload(servers, pair, tmp_path):
    with secure_cluster(Kind.KVORUM, tmp_path / "target", 1, {"max-request-bytes": "1000"}) as (_, urls, ca, files):
        tls = f"--cacert {ca} --cert {files.certificate} --key {files.key}"
        pair.line = f"migrate --source {servers[0].address} --endpoints {urls[0]} {tls}"
        pair.source.set("/huge", "x" * 8_000_000)
        pair.source.set("/next", "v")
        with mock.patch.object(V2Target, "threads", 1):
            assert pair.migrate("--into v2") == (1, 1, 0, {"/huge": "limit"})


def test_migrate_warns_when_source_and_target_are_the_same_cluster(servers, pair):
    address = servers[1].address
    assert "same cluster ID" in command(f"migrate --source {address} --endpoints {address} --into v2").error
    assert command(f"{pair.line} --into v2").error == ""


@pytest.mark.slow
def test_migrate_can_write_into_the_v2_tree_of_a_replica():
    with (
        start_etcd_cluster(1, FLAGS) as source,
        running_replica(source, size=1, flags=FLAGS) as replica,
        closing(Pair(source.members[0], replica.members[0])) as pair,
    ):
        pair.source.set("/d/k", "v", ttl=1000)
        assert pair.migrate("--into v2") == (0, 2, 0, {})
        assert pair.target.get("/d/k").json["cause"] == pair.target.set("/d/k").json["cause"] == IS_REPLICA.message
        command(f"--endpoints {replica.members[0].address} replica promote --force --yes")
        assert contents(pair.target) == contents(pair.source)


def create_keys(address, parts, numbers):
    """Creates /PART/NUMBER, every tenth with a TTL. Each part has a connection, so that the writes share WAL syncs.

    The requests are pipelined, because an HTTP client would cost twice as much CPU as etcd does.
    """
    host, _, port = address.rpartition(":")
    with ExitStack() as stack:
        connections = [
            stack.enter_context(socket.create_connection((host, int(port)), DEADLINE_S)) for _ in range(parts)
        ]
        for part, connection in enumerate(connections):
            requests = [
                f"PUT /v2/keys/{part}/{number}?value={'v' * 100}&ttl={'' if number % 10 else 5000} HTTP/1.1\r\n"
                f"Host: {address}\r\nConnection: {'close' if number == numbers[-1] else 'keep-alive'}\r\n\r\n"
                for number in numbers
            ]
            connection.sendall("".join(requests).encode())
        for connection in connections:
            with connection.makefile("rb") as responses:
                assert responses.read().count(b"HTTP/1.1 201 Created\r\n") == len(numbers)


@pytest.mark.full
def test_migrate_copies_100000_keys_into_v2_and_v3():
    with start_etcd(FLAGS) as source, start_kvorum(FLAGS) as target:
        for first in range(0, 2500, 50):
            create_keys(source.address, parts=40, numbers=range(first, first + 50))
        pair = Pair(source, target)
        try:
            assert pair.migrate("--into v3") == (0, 100_000, 0, {})
            assert pair.migrate("--into v2") == (0, 100_040, 0, {})
            assert contents(pair.target) == contents(pair.source)
            assert pair.v3.call(api.RANGE, rpc.RangeRequest(key=b"/", range_end=b"0", count_only=True)).count == 100_000
        finally:
            pair.close()
