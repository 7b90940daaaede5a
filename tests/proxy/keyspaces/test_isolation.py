"""Walks the RPC table: a tenant sees and changes neither its neighbour nor the cluster."""

import contextlib
import json
from urllib.error import HTTPError
from urllib.request import Request, urlopen

import grpc
import pytest
from google.protobuf.json_format import MessageToJson

from kvorum import Client, errors
from kvorum.base.protocol import keyspaces, methods
from kvorum.errors import Code
from kvorum.pb import rpc_pb2 as rpc
from kvorum.pb.identity_pb2 import AddPatternRequest, AddWithRolesRequest, GrantPerUserRequest, RevokePerUserRequest
from kvorum.pb.operator_pb2 import CreateRequest, ListRequest
from kvorum.pb.usage_pb2 import UsageRequest
from kvorum.server.json_api.routes import METHODS
from tests.calls import Api, status_of
from tests.servers import start_in_process, start_in_process_proxy, start_proxy
from tests.waiting import DEADLINE_S, wait_for

pytestmark = pytest.mark.slow

FILE = """
operator: {user: root, password: p}
tenants:
  - {name: own, keyspace: own, authorities: [127.0.0.1]}
  - {name: other, keyspace: other, authorities: [other.test]}
"""
ALL = (*methods.UNARY, *methods.STREAMING)
HEALTH = {methods.HEALTH_CHECK, methods.HEALTH_WATCH}
CLUSTER_WIDE = {
    methods.BY_NAME[name]
    for name in (
        "MemberAdd",
        "MemberRemove",
        "MemberUpdate",
        "MemberPromote",
        "MoveLeader",
        "Defragment",
        "Downgrade",
        "Hash",
    )
}
OPERATOR = [path for name, path in vars(methods).items() if name.startswith("OPERATOR_")]
FIELDS = {
    "key": b"k",
    "value": b"v",
    "range_end": b"\0",
    "ID": 7,
    "TTL": 900,
    "lease": 7,
    "keys": True,
    "prev_kv": True,
}
FIELDS |= {"user": "k", "role": "k", "password": "new"}
SPECIAL = {
    methods.WATCH: rpc.WatchRequest(create_request={"key": b"\0", "range_end": b"\0", "start_revision": 1}),
    methods.TXN: rpc.TxnRequest(success=[{"request_put": {"key": b"k", "prev_kv": True}}]),
    methods.USAGE: UsageRequest(key=b"\0", range_end=b"\0", prefix_bytes=100),
    methods.USER_ADD_PATTERN: AddPatternRequest(name="k*"),
    methods.USER_ADD_WITH_ROLES: AddWithRolesRequest(name="kk*", is_pattern=True),
    methods.ROLE_GRANT_PER_USER: GrantPerUserRequest(name="k", perm={"key": b"{user}"}),
    methods.ROLE_REVOKE_PER_USER: RevokePerUserRequest(role="k", key=b"{user}"),
    methods.COMPACT: rpc.CompactionRequest(revision=3),
    methods.ALARM: rpc.AlarmRequest(action="ACTIVATE", memberID=1, alarm="CORRUPT"),
}


def request_for(path):
    """The request refers to the key, lease, user and role that every keyspace has."""
    if path in SPECIAL:
        return SPECIAL[path]
    request_type = METHODS[path].request
    fields = request_type.DESCRIPTOR.fields_by_name
    values = FIELDS | {"name": "k" if ".Auth/" in path else b"k", "leader": {"name": b"k", "key": b"k/7", "lease": 7}}
    return request_type(**{name: value for name, value in values.items() if name in fields})


def fill(api, marker_text):
    api(rpc.LeaseGrantRequest(ID=7, TTL=900))
    for key in ("k", "k/7", marker_text):
        api(rpc.PutRequest(key=key.encode(), value=marker_text.encode(), lease=7))
    for name in ("root", "k", marker_text):
        api(rpc.AuthUserAddRequest(name=name, password="p"))
        api(rpc.AuthRoleAddRequest(name=name))
        api(rpc.AuthUserGrantRoleRequest(user=name, role=name))
    api(rpc.AuthEnableRequest())
    log_in(api)


def log_in(api):
    api.metadata = ()
    reply = api.outcome(rpc.AuthenticateRequest(name="root", password="p"))
    api.metadata = (("token", reply.token),) if hasattr(reply, "token") else ()
    return api.metadata


def state(api):
    requests = (
        rpc.HashKVRequest,
        rpc.AuthStatusRequest,
        rpc.LeaseLeasesRequest,
        rpc.AlarmRequest,
        rpc.MemberListRequest,
    )
    return [api(request_type()) for request_type in requests]


def call(address, path, body, metadata):
    """The status, and all bytes received."""
    received = b""
    timeout_s = 0.3 if path.endswith(("Watch", "Observe")) else 20
    with grpc.insecure_channel(address) as channel:
        try:
            for message in channel.unary_stream(path)(body, metadata=metadata, timeout=timeout_s):
                received += message
        except grpc.RpcError as error:
            return status_of(error), received
    return errors.Status(Code.OK, ""), received


def http(address, path, body=None, token=""):
    try:
        response = urlopen(Request(f"http://{address}{path}", body, {"Authorization": token}), timeout=DEADLINE_S)
    except HTTPError as error:
        response = error
    with response:
        received = response.readline() if path.endswith(("watch", "observe")) else response.read()
    return response.status, received


@contextlib.contextmanager
def two_tenant_setup(tmp_path, tokens, workers=1):
    (tmp_path / "secret").write_text("s" * 64)
    (tmp_path / "file").write_text(FILE)
    flags = {"auth-token": f"jwt,sign-method=HS256,priv-key={tmp_path}/secret"} if tokens == "jwt" else {}
    with start_in_process(flags) as member, Api(member.address) as cluster:
        for nonce, name in enumerate(("own", "other"), 1):
            cluster(CreateRequest(name=name, nonce=nonce, lineage=nonce))
        fill(cluster, "SECRET")
        with (
            (start_in_process_proxy if workers == 1 else start_proxy)(
                [member.address], {"namespaces-file": str(tmp_path / "file"), "workers": str(workers)}
            ) as proxy,
            Api(proxy.address) as own,
            Api(proxy.address, authority="other.test") as other,
        ):
            yield cluster, own, other


@pytest.mark.parametrize(("transport", "tokens"), [("proxy", "jwt"), ("member", "simple"), ("json", "simple")])
def test_no_rpc_reads_or_changes_another_keyspace(tmp_path, transport, tokens):
    assert set(ALL) - keyspaces.METHODS == CLUSTER_WIDE | HEALTH
    with two_tenant_setup(tmp_path, tokens) as (cluster, own, other):
        fill(other, "SECRET")
        fill(own, "PUBLIC")
        before = state(cluster), state(other)
        prefixes = {
            keyspace.entry.name: keyspaces.path_prefix(keyspace.entry.id, keyspace.entry.epoch)
            for keyspace in cluster(ListRequest()).keyspaces
        }
        operator = ((keyspaces.OPERATOR_TOKEN, cluster.metadata[0][1]),)

        # All three have the same users and auth revision, but accept only their own tokens.
        for api in (cluster, own, other):
            for issuer in (cluster, own, other):
                with Api(
                    api.address, metadata=issuer.metadata, authority="other.test" if api is other else None
                ) as client:
                    assert (client.status(rpc.RangeRequest(key=b"k")).code == Code.OK) == (issuer is api)
        forged = (*own.metadata, (keyspaces.OPERATOR_TOKEN, own.metadata[0][1]))
        for path in (*ALL, *OPERATOR):
            assert call(own.address, prefixes["other"] + path, b"", operator)[0].code in (
                Code.UNIMPLEMENTED,
                Code.DEADLINE_EXCEEDED,
            )
            status, received = call(cluster.address, prefixes["other"] + path, b"", forged)
            assert status.code and not received, path
        for path in OPERATOR:
            assert call(own.address, path, b"", cluster.metadata)[0].code in (
                Code.UNIMPLEMENTED,
                Code.DEADLINE_EXCEEDED,
            )

        all_received = b""
        deletes = (methods.DELETE_RANGE, methods.LEASE_REVOKE, methods.AUTH_DISABLE, methods.COMPACT)
        for path in sorted(set(ALL) - HEALTH, key=lambda path: (path in deletes, path not in methods.IDEMPOTENT, path)):
            request, token = request_for(path), log_in(own)
            if transport == "json":
                for route in [route for route, served in methods.JSON_PATHS.items() if served == path]:
                    code, received = http(
                        own.address, route, MessageToJson(request).encode(), dict(token).get("token", "")
                    )
                    assert (code == 403) == (path in CLUSTER_WIDE or path == methods.ALARM), (route, received)
                    all_received += received.replace(b"U0VDUkVU", b"SECRET")
                continue
            target = (own.address, path) if transport == "proxy" else (cluster.address, prefixes["own"] + path)
            status, received = call(*target, request.SerializeToString(), token + operator)
            assert (status.code == Code.PERMISSION_DENIED) == (path in CLUSTER_WIDE or path == methods.ALARM), (
                path,
                status,
            )
            all_received += received
        own.status(rpc.AlarmRequest(action="ACTIVATE", memberID=0, alarm="NOSPACE"))
        assert b"PUBLIC" in all_received and b"SECRET" not in all_received
        assert (state(cluster), state(other)) == before
        other(rpc.PutRequest(key=b"k"))
        for page in ("/metrics", "/proxy/metrics"):
            assert http(own.address, page)[0] == 403
        wait_for(lambda: http(own.address, "/health")[0] == 200)  # the check fails if the member takes a second
        assert json.loads(http(own.address, "/console/api/use")[1])["tenant"] == "own"


@pytest.mark.live
def test_each_keyspace_has_a_cache_that_all_workers_invalidate(tmp_path):
    read = rpc.RangeRequest(key=b"k", serializable=True)
    with two_tenant_setup(tmp_path, "simple", workers=2) as (cluster, own, other), contextlib.ExitStack() as stack:
        readers = [stack.enter_context(Api(own.address)) for _ in range(12)]
        for number in range(4):
            own(rpc.PutRequest(key=b"k", value=b"%d" % number))
            for _ in range(5):  # its revisions are ahead
                other(rpc.PutRequest(key=b"k", value=b"other"))
            assert other(read).kvs[0].value == b"other"
            assert {reader(read).kvs[0].value for reader in readers} == {b"%d" % number}
        with Client(cluster.address, keyspace="own", user="root", password="p") as direct:
            direct.put("k", "unseen")
        assert readers[0](read).kvs[0].value == b"3"
